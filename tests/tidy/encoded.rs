//! Extracts the schema of the wire protocol, the Raft log and Raft snapshots from the source code.
//!
//! Every type that derives `Serialize` or `Deserialize` is included, so new types are found
//! automatically.

use std::collections::{BTreeMap, BTreeSet};

use syn::visit::{self, Visit};
use syn::{Attribute, Expr, ExprLit, Fields, Item, Lit};

use crate::constants::Constants;
use crate::imports::{Module, is_test};
use crate::macros;

/// A type, a variant or a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The index of a field or the tag of a variant; 0 for a type.
    pub number: u64,
    /// Empty for a tuple field.
    pub name: String,
    /// The type of a field, followed by any serde attributes.
    pub content: String,
    pub parts: Vec<Part>,
}

impl Part {
    /// Qualifies the name with its crate, because two crates may use the same type name.
    fn of_type(kind: &str, module: &Module, name: &str, content: String, parts: Vec<Part>) -> Part {
        Part { number: 0, name: format!("{kind} {}::{name}", module[0]), content, parts }
    }
}

/// The encoded types, by name.
pub type Types = BTreeMap<String, Part>;

/// The encoded types of these files.
pub fn types(files: &[(Module, String)], constants: &Constants) -> Types {
    let files: Vec<(&Module, syn::File)> = files
        .iter()
        .map(|(module, text)| (module, syn::parse_file(text).expect("a Rust file")))
        .collect();
    let mut visitor = Visitor {
        module: &Vec::new(),
        constants,
        macros: BTreeMap::new(),
        found: Vec::new(),
        aliases: Vec::new(),
    };
    // Collect macros first, because other files may invoke them.
    for (_, file) in &files {
        for item in &file.items {
            if let Item::Macro(item) = item
                && let Some(name) = &item.ident
            {
                visitor.macros.insert(name.to_string(), item.mac.tokens.clone());
            }
        }
    }
    for (module, file) in &files {
        visitor.module = module;
        visitor.visit_file(file);
    }
    with_referenced_types(visitor)
}

/// Adds the type aliases and external types that the encoded types refer to.
fn with_referenced_types(visitor: Visitor) -> Types {
    let Visitor { constants, mut found, aliases, .. } = visitor;
    let mut types = Types::new();
    let mut at = 0;
    while let Some((module, part)) = found.get(at).cloned() {
        at += 1;
        let old = types.insert(part.name.clone(), part.clone());
        assert!(old.is_none(), "two encoded types are called {}: rename the new one", part.name);
        let mut words = BTreeSet::new();
        type_names(&part, &mut words);
        for word in words {
            let is_known = |(_, part): &(Module, Part)| part.name.ends_with(&format!("::{word}"));
            if found.iter().any(is_known) {
                continue;
            }
            let alias = aliases
                .iter()
                .find(|(defined_in, item)| defined_in[0] == module[0] && item.ident == word);
            if let Some((defined_in, item)) = alias {
                let ty = constants.type_text(defined_in, &item.ty);
                found.push((
                    defined_in.clone(),
                    Part::of_type("type", defined_in, &word, ty, Vec::new()),
                ));
            } else {
                let name = format!("foreign {word}");
                let foreign = Part { number: 0, name, content: String::new(), parts: Vec::new() };
                types.insert(foreign.name.clone(), foreign);
            }
        }
    }
    types
}

/// Collects the type names in a part's fields, recursively.
fn type_names(part: &Part, into: &mut BTreeSet<String>) {
    let (ty, _) = part.content.split_once(" #").unwrap_or((&part.content, ""));
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let all = ty.split(|letter| !is_word(letter)).filter(|word| !word.is_empty());
    // Skip array lengths.
    into.extend(all.filter(|word| !word.starts_with(char::is_numeric)).map(str::to_string));
    part.parts.iter().for_each(|part| type_names(part, into));
}

/// Collects the encoded types of a file, and all aliases.
struct Visitor<'a> {
    module: &'a Module,
    constants: &'a Constants,
    /// The body of each `macro_rules!`.
    macros: BTreeMap<String, proc_macro2::TokenStream>,
    found: Vec<(Module, Part)>,
    aliases: Vec<(Module, syn::ItemType)>,
}

impl Visitor<'_> {
    fn add(&mut self, kind: &str, name: &syn::Ident, content: String, parts: Vec<Part>) {
        let part = Part::of_type(kind, self.module, &name.to_string(), content, parts);
        self.found.push((self.module.clone(), part));
    }

    fn fields(&self, fields: &Fields) -> Vec<Part> {
        let encoded =
            fields.iter().filter(|field| !serde_attributes(&field.attrs).contains("skip"));
        (0..)
            .zip(encoded)
            .map(|(number, field)| {
                let ty = self.constants.type_text(self.module, &field.ty);
                Part {
                    number,
                    name: field.ident.as_ref().map(syn::Ident::to_string).unwrap_or_default(),
                    content: format!("{ty}{}", serde_attributes(&field.attrs)),
                    parts: Vec::new(),
                }
            })
            .collect()
    }
}

/// Formats the serde attributes, each prefixed with ` #`.
fn serde_attributes(attributes: &[Attribute]) -> String {
    let serde = attributes.iter().filter(|attribute| attribute.path().is_ident("serde"));
    serde
        .map(|attribute| {
            let list = attribute.meta.require_list().expect("serde(...)");
            format!(" # {}", list.tokens)
        })
        .collect()
}

fn is_encoded(attributes: &[Attribute]) -> bool {
    attributes.iter().filter(|attribute| attribute.path().is_ident("derive")).any(|attribute| {
        let list = attribute.meta.require_list().expect("derive(...)").tokens.to_string();
        list.contains("Serialize") || list.contains("Deserialize")
    })
}

impl<'ast> Visit<'ast> for Visitor<'_> {
    fn visit_item_struct(&mut self, item: &'ast syn::ItemStruct) {
        if is_encoded(&item.attrs) {
            let fields = self.fields(&item.fields);
            self.add("struct", &item.ident, serde_attributes(&item.attrs), fields);
        }
    }

    fn visit_item_enum(&mut self, item: &'ast syn::ItemEnum) {
        if !is_encoded(&item.attrs) {
            return;
        }
        let words = serde_attributes(&item.attrs);
        let variant = |(index, variant): (u64, &syn::Variant)| {
            // The tag is the variant's index, unless `#[serde(into)]` encodes the discriminant.
            let number = match &variant.discriminant {
                Some((_, Expr::Lit(ExprLit { lit: Lit::Int(number), .. })))
                    if words.contains("into") =>
                {
                    number.base10_parse().expect("a number")
                }
                _ => index,
            };
            Part {
                number,
                name: variant.ident.to_string(),
                content: serde_attributes(&variant.attrs),
                parts: self.fields(&variant.fields),
            }
        };
        let mut variants: Vec<Part> = (0..).zip(&item.variants).map(variant).collect();
        variants.sort_by_key(|variant| variant.number);
        self.add("enum", &item.ident, words, variants);
    }

    fn visit_item_type(&mut self, item: &'ast syn::ItemType) {
        self.aliases.push((self.module.clone(), item.clone()));
    }

    /// Records types with a manual `Serialize` impl by name only. Other tests check their encoding
    /// against recorded logs and messages.
    fn visit_item_impl(&mut self, item: &'ast syn::ItemImpl) {
        let implemented = item.trait_.as_ref().and_then(|(path, _)| path.segments.last());
        if implemented.is_some_and(|ty| ty.ident == "Serialize")
            && let syn::Type::Path(path) = &*item.self_ty
            && let Some(name) = path.path.segments.last()
        {
            self.add("custom", &name.ident, String::new(), Vec::new());
        }
        visit::visit_item_impl(self, item);
    }

    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_test(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_macro(&mut self, item: &'ast syn::ItemMacro) {
        let name = item.mac.path.segments.last().map(|last| last.ident.to_string());
        let definition = name.as_ref().and_then(|name| self.macros.get(name));
        let Some(definition) = definition.filter(|body| body.to_string().contains("Serialize"))
        else {
            return;
        };
        let expanded = macros::expand(definition.clone(), item.mac.tokens.clone());
        let expanded = expanded.and_then(|expanded| syn::parse2::<syn::File>(expanded).ok());
        let expanded = expanded.unwrap_or_else(|| {
            panic!(
                "{name:?} defines encoded types in a way that tests/tidy/macros.rs cannot expand"
            )
        });
        self.visit_file(&expanded);
    }
}
