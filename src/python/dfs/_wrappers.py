"""Wraps the methods that hand work to another thread, so that it inherits the transaction.

This changes the standard library, so it waits until a program begins a transaction. Sentry and
OpenTelemetry wrap the same methods, before or afterwards. So the wrappers are never removed, which
would remove theirs too.
"""

import gc
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, wraps
from multiprocessing.pool import ThreadPool
from types import MethodType
from typing import Any

from ._threads import Bound, scope

Function = Callable[..., Any]

_POOL_METHODS = (
    *("apply_async", "map_async", "starmap_async"),
    *("map", "starmap", "imap", "imap_unordered"),
)
# The parameters that take functions. They have the same positions in every method.
_POSITIONS, _KEYWORDS = (1, 4, 5), ("fn", "func", "callback", "error_callback")
# The wrappers of other libraries pass this attribute on. If one does not, wrapping it is harmless.
_MARK = "_propagates_dfs_scope"


def _wrap_start(start: Function) -> Function:
    def wrapper(self: threading.Thread, /, *args: Any, **kwargs: Any) -> Any:
        if scope.get() and self.ident is None:
            bound = Bound(self.run)

            def run(_: object) -> None:
                vars(self).pop("run", None)  # Breaks the reference cycle.
                bound()

            # Sentry takes `run` for a method, and passes the thread to its function.
            vars(self)["run"] = MethodType(run, self)
        return start(self, *args, **kwargs)

    return wrapper


def _wrap_submit(submit: Function) -> Function:
    def wrapper(self: object, function: Function, /, *args: Any, **kwargs: Any) -> Any:
        return submit(self, Bound(function), *args, **kwargs)

    return wrapper


def _wrap_functions(method: Function) -> Function:
    """Binds callbacks too, because they can submit further work, as those of joblib do."""

    def bind(parameter: int | str, value: Any) -> Any:
        takes_function = parameter in _POSITIONS or parameter in _KEYWORDS
        return Bound(value) if takes_function and callable(value) else value

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        keywords = {name: bind(name, value) for name, value in kwargs.items()}
        return method(*(bind(*each) for each in enumerate(args)), **keywords)

    return wrapper


def _methods() -> Iterator[tuple[type, str, Callable[[Function], Function]]]:
    # `threading.Thread` may be gevent's subclass. OpenTelemetry copies the method into subclasses.
    original = type(threading.main_thread()).__mro__[-2]
    for owner in (original, threading.Thread, threading.Timer):
        if "start" in vars(owner):
            yield owner, "start", _wrap_start

    yield ThreadPoolExecutor, "submit", _wrap_submit
    yield Future, "add_done_callback", _wrap_functions
    for name in _POOL_METHODS:
        yield ThreadPool, name, _wrap_functions


def install() -> None:
    """Adds the wrappers that are missing. The end of a `mock.patch` can have removed one."""
    for owner, name, wrap in _methods():
        try:
            if getattr(method := getattr(owner, name), _MARK, None) is not True:
                wrapper = wraps(method)(wrap(method))
                vars(wrapper)[_MARK] = True
                setattr(owner, name, wrapper)
        except (AttributeError, TypeError) as error:
            problem = f"cannot wrap {owner.__name__}.{name} ({error})"
            effect = "the work that it starts is written outside transactions"
            warnings.warn(f"dfs: {problem}, so {effect}", RuntimeWarning, stacklevel=4)


@cache
def can_be_bypassed() -> bool:
    """Whether the program took a pool's method before it was wrapped: `submit = pool.submit`."""
    methods = [each for each in gc.get_objects() if type(each) is MethodType]
    return any(
        getattr(each, "__name__", None) in ("submit", *_POOL_METHODS) and not hasattr(each, _MARK)
        for each in methods
        if issubclass(type(each.__self__), ThreadPoolExecutor | ThreadPool)
    )
