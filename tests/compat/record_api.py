#!/usr/bin/env python3
"""Prints Rust code that uses every public item of a release with its exact signature.

In a checkout of the release, with Rust 1.100 (the JSON format is unstable):

    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS="-Zunstable-options -wjson --document-hidden-items" \\
        cargo doc --no-deps --lib --workspace
    record_api.py target/doc/dfs{,_cli,_client,_mount,_node,_proto,_runtime}.json

The `internal` modules are not offered to users, and are left out. So are the lines that the
records in `api/` have already.

cargo-semver-checks is no substitute: it ignores hidden items and re-exports across crates.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# Maps the path where an item is defined, which may be private, to a public path.
public_paths: dict[str, str] = {
    "std::os::fd::owned::OwnedFd": "std::os::fd::OwnedFd",
    "std::os::fd::owned::BorrowedFd": "std::os::fd::BorrowedFd",
    "std::os::fd::raw::RawFd": "std::os::fd::RawFd",
    "serde_core::de::DeserializeOwned": "serde::de::DeserializeOwned",
}
PRELUDE = {"Clone", "Copy", "Default", "Eq", "Option", "Ord", "Send", "String", "Sync", "Vec"}
# Dependencies whose types appear in the API, and are exported from the root of their crate.
DEPENDENCIES = {"bytes", "clap", "crossbeam_channel", "fuser", "libc", "mio", "serde"}
IGNORED_TRAITS = {"StructuralPartialEq", "Drop", "TrivialClone"}


class UnnameableError(Exception):
    """A signature mentions a type that a test cannot name."""


class Crate:
    def __init__(self, document: Json) -> None:
        self.document = document
        self.self_type = ""
        root = self.item(document["root"])
        self.exports = sorted(self.walk(root, root["name"]), key=lambda export: export[0])
        for path, number in self.exports:
            public_paths.setdefault(self.definition(number), path)

    def item(self, number: int) -> Json:
        item: Json = self.document["index"].get(str(number), {"inner": {}})
        return item

    def definition(self, number: int) -> str:
        return "::".join(self.document["paths"].get(str(number), {"path": ["?"]})["path"])

    def walk(self, module: Json, prefix: str) -> Iterator[tuple[str, int]]:
        for number in module["inner"]["module"]["items"]:
            target = self.item(number)["inner"].get("use", self.item(number))
            path = prefix if target.get("is_glob") else f"{prefix}::{target['name']}"
            if path.endswith("::internal"):
                continue
            if "module" in self.item(target["id"])["inner"]:
                yield from self.walk(self.item(target["id"]), path)
            else:
                yield path, target["id"]

    def path(self, path: Json) -> str:
        definition = self.definition(path["id"])
        parts = definition.split("::")
        crate = {"serde_core": "serde", "clap_builder": "clap"}.get(parts[0], parts[0])
        if definition in public_paths:
            name = public_paths[definition]
        elif crate in ("std", "core", "alloc"):
            name = parts[-1] if parts[-1] in PRELUDE else f"std::{parts[1]}::{parts[-1]}"
        elif crate in DEPENDENCIES:
            name = f"{crate}::{parts[-1]}"
        else:
            raise UnnameableError
        match path["args"]:
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return f"{name}({', '.join(map(self.type, inputs))}) -> {self.type(output)}"
            case {"angle_bracketed": {"args": args, "constraints": constraints}}:
                texts = [self.type(arg) for arg in args]
                texts += [f"{c['name']}={self.type(c['binding']['equality'])}" for c in constraints]
                return f"{name}<{', '.join(texts)}>"
        return name

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(map(self.type, bounds))

    def type(self, node: Json | None) -> str:
        match node:
            case None:
                return "()"
            case {"generic": "Self"}:
                return self.self_type
            case {"primitive": "never"}:
                return "_"
            case {"generic": name} | {"primitive": name} | {"lifetime": name} | {"outlives": name}:
                return str(name)
            case {"const": {"expr": value}}:
                return str(value)
            case {"trait_bound": {"modifier": "maybe"}}:
                return "?Sized"
            case {"resolved_path": path} | {"trait_bound": {"trait": path}} | {"trait": path}:
                return self.path(path)
            case {"type": inner}:
                return self.type(inner)
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": mutable, "type": inner}}:
                return f"&{lifetime + ' ' if lifetime else ''}{'mut ' * mutable}{self.type(inner)}"
            case {"tuple": types}:
                return f"({''.join(self.type(inner) + ',' for inner in types)})"
            case {"slice": inner}:
                return f"[{self.type(inner)}]"
            case {"array": {"type": inner, "len": length}}:
                return f"[{self.type(inner)}; {length}]"
            case {"impl_trait": bounds}:
                return f"(impl {self.bounds(bounds)})"
            case {"dyn_trait": {"traits": bounds}}:
                return f"(dyn {self.bounds(bounds)})"
            case {"qualified_path": {"name": name, "self_type": inner}}:
                return f"{self.type(inner)}::{name}"
            case {"function_pointer": {"sig": {"inputs": inputs, "output": output}}}:
                return f"fn({', '.join(self.type(t) for _, t in inputs)}) -> {self.type(output)}"
        raise UnnameableError

    def check(self, generics: list[Json], inputs: list[str], body: str) -> str:
        """An unnamed function with these generics, and parameters a0, a1, ... of these types."""
        head = self.head(generics, [f"a{n}: {text}" for n, text in enumerate(inputs)])
        return f"const _: () = {{ fn f{head} {{ {body} }} }};"

    def head(self, generics: list[Json], inputs: list[str], output: str = "") -> str:
        """The part of a function between its name and its body."""
        params, clauses = [], []
        for param in (param for one in generics for param in named_params(one)):
            match param["kind"]:
                case {"type": {"bounds": bounds}}:
                    params.append(f"{param['name']}: {self.bounds(bounds)}")
                case {"const": inner}:
                    params.append(f"const {param['name']}: {self.type(inner['type'])}")
                case _:
                    params.insert(0, param["name"])
        for clause in (c["bound_predicate"] for one in generics for c in one["where_predicates"]):
            clauses.append(f"{self.type(clause['type'])}: {self.bounds(clause['bounds'])}")
        head = f"<{', '.join(params)}>" if params else ""
        head += f"({', '.join(inputs)}){output}"
        head += f" where {', '.join(clauses)}" if clauses else ""
        return head

    def value(self, path: str, item: Json, generics: list[Json]) -> str:
        """Uses a function or a constant."""
        (inner,) = item["inner"].values()
        try:
            if "sig" not in inner:
                return self.check(generics, [], f"let _: {self.type(inner['type'])} = {path};")
            inputs = [self.type(node) for _, node in inner["sig"]["inputs"]]
            output = self.type(inner["sig"]["output"])
            call = f"{path}({', '.join(f'a{n}' for n in range(len(inputs)))})"
            body = f"let _: {'_' if 'impl ' in output else output} = {call};"
            return self.check([*generics, inner["generics"]], inputs, body)
        except UnnameableError:
            if "sig" not in inner or not inner["generics"]["params"]:
                return self.check(generics, [], f"let _ = {path};")
            # A generic function has to be called, with its unnameable arguments inferred.
            inputs, arguments = [], []
            for _, node in inner["sig"]["inputs"]:
                try:
                    inputs.append(self.type(node))
                    arguments.append(f"a{len(inputs) - 1}")
                except UnnameableError:
                    arguments.append("any()")
            body = f"let _ = {path}({', '.join(arguments)});"
            return self.check([*generics, inner["generics"]], inputs, body)

    def fields(self, path: str, kind: Json | str, generics: Json, item: Json) -> Iterator[str]:
        """Reads each field of a struct or variant, and constructs it if all fields are public."""
        shape = [] if isinstance(kind, str) else next(iter(kind.values()))
        if isinstance(shape, dict):
            shape = shape["fields"] + [None] * shape["has_stripped_fields"]
        fields = [self.item(number) for number in shape if number is not None]
        names = ", ".join(f"{field['name']}: f{n}" for n, field in enumerate(fields))
        body = ""
        for n, field in enumerate(fields):
            try:
                body += f"let _: &{self.type(field['inner']['struct_field'])} = f{n}; "
            except UnnameableError:
                continue
        if fields:
            body = f"if let {path} {{ {names}, .. }} = &a0 {{ {body}}}"
            yield self.check([generics], [self.self_type], body)
        if None not in shape and "non_exhaustive" not in item["attrs"]:
            values = ", ".join(f"{field['name']}: any()" for field in fields)
            yield self.check([generics], [], f"let _: {self.self_type} = {path} {{ {values} }};")

    def exhaustive_match(self, path: str, item: Json) -> Iterator[str]:
        """Matches an enum without a wildcard, unless its users already need one."""
        inner = item["inner"]["enum"]
        variants = [self.item(number) for number in inner["variants"]]
        if "non_exhaustive" in item["attrs"] or any(map(is_hidden, variants)):
            return
        arms = "".join(f"{path}::{variant['name']} {{ .. }} => {{}} " for variant in variants)
        yield self.check([inner["generics"]], [self.self_type], f"match a0 {{ {arms}}}")

    def implementation(self, path: str, items: list[Json]) -> Iterator[str]:
        """Implements a trait, which fails if it gains a required item or a signature changes."""
        self.self_type = "Self"
        body = ""
        for item in items:
            match item["inner"]:
                case {"function": {"sig": sig, "generics": generics, "has_body": False}}:
                    inputs = [f"{name}: {self.type(node)}" for name, node in sig["inputs"]]
                    head = self.head([generics], inputs, f" -> {self.type(sig['output'])}")
                    body += f"fn {item['name']}{head} {{ any() }} "
                case {"assoc_type": _}:
                    body += f"type {item['name']} = (); "
        yield f"const _: () = {{ struct Own; impl {path} for Own {{ {body}}} }};"

    def data_type(self, path: str, inner: Json, owner: Json) -> Iterator[str]:
        params = ", ".join(param["name"] for param in named_params(inner["generics"]))
        self.self_type = own_type = f"{path}<{params}>" if params else path
        if "kind" in inner:
            yield from self.fields(path, inner["kind"], inner["generics"], owner)
        else:
            yield from self.exhaustive_match(path, owner)
        for variant in map(self.item, inner.get("variants", [])):
            kind = variant["inner"]["variant"]["kind"]
            yield from self.fields(f"{path}::{variant['name']}", kind, inner["generics"], variant)
        traits = []
        for impl in (self.item(number)["inner"]["impl"] for number in inner["impls"]):
            try:
                self.self_type = self.type(impl["for"])
                if impl["trait"] is None:
                    for item in map(self.item, impl["items"]):
                        member = f"<{self.self_type}>::{item['name']}"
                        yield self.value(member, item, [impl["generics"]])
                elif self.self_type == own_type and is_promised(impl):
                    traits.append(self.path(impl["trait"]))
            except UnnameableError:
                continue
        if traits:
            yield f"const _: () = {{ fn f() where {path}: {' + '.join(sorted(traits))} {{}} }};"

    def lines(self) -> Iterator[str]:
        described: set[int] = set()
        for path, number in self.exports:
            match self.item(number)["inner"]:
                case {"function": _} | {"constant": _}:
                    yield self.value(path, self.item(number), [])
                case {"struct": inner} | {"enum": inner}:
                    yield f"use {path} as _;"
                    # Another crate may re-export the type, but only this one describes it.
                    if number not in described:
                        described.add(number)
                        yield from self.data_type(path, inner, self.item(number))
                case {"trait": {"items": items, "generics": {"params": []}}}:
                    yield from self.implementation(path, [self.item(item) for item in items])
                    for item in map(self.item, items):
                        use = "=" if "function" in item["inner"] else ":"
                        body = f"let _ {use} T::{item['name']};"
                        yield f"const _: () = {{ fn f<T: {path}>() {{ {body} }} }};"
                case _:
                    yield f"use {path} as _;"


def named_params(generics: Json) -> list[Json]:
    """Leaves out the parameters that stand for `impl Trait` arguments."""
    return [p for p in generics["params"] if not p["kind"].get("type", {}).get("is_synthetic")]


def is_hidden(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} in item["attrs"]


def is_promised(impl: Json) -> bool:
    """Whether to check a trait implementation. Generic ones are not checked."""
    name = impl["trait"]["path"]
    if impl["generics"]["params"] or impl["is_negative"] or name in IGNORED_TRAITS:
        return False
    return not impl["is_synthetic"] or name in ("Send", "Sync")


if __name__ == "__main__":
    records = Path(__file__).parent.glob("api/*.rs.in")
    known = {line for record in records for line in record.read_text().splitlines()}
    for loaded in [Crate(json.loads(Path(file).read_text())) for file in sys.argv[1:]]:
        for line in loaded.lines():
            if line not in known:
                print(line)
