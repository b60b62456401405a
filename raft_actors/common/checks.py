"""Rejects a wrong argument of a public call before the call does anything.

For example, the string "false" is true in Python, so `shutdown(delete_data="false")` would delete the data. The
decorator `checked` prevents that:

    @checked(wait_s=DURATION)
    def shutdown(name: str, *, delete_data: bool = False, wait_s: float = 30, on_progress: Progress | None = None): ...

It finds the check of each parameter in the signature:

    a `bool`                        `flag`
    a `Callable`, or its alias      `callback`
    `timeout`, or `..timeout_s`     `TIMEOUT`, unless the decorator names another range
    any other time, or a share      the range that the decorator names

The parameter's default always passes, and so do None and literals if the annotation has them. The function receives
Python's own values: True for 1 or `numpy.True_`, and a float for a `numpy.float32`.

Any other argument must match its annotation (`_matches`). Most calls check theirs with advice of their own, so
`checked` compares them only once the call has failed. `typed` does so first, where a wrong one might go unnoticed.

tests/repository/test_arguments.py gives wrong arguments to every public signature.

What a parameter of a public call or a config class accepts:

- A flag: `True`, `False`, 1, 0 and NumPy's bools. `None` or a string only if the signature allows it.
- A callback: anything that can be called.
- A time or a fraction: a number in the documented range, also NumPy's. Never `nan`, a bool or a string. `math.inf` only
  where it means no limit.
- Any other parameter: the type in the signature.

The error is a `ValueError`: `kv.ConfigError`, or `kv.InvalidArgument` for what is sent to the store, such as a key or
`ttl_s`. For the last kind, the error may be delayed until the argument is used. A `submit_*` method raises at once, and
a coroutine at the latest when it is awaited.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import math
import os
import re
from annotationlib import Format, ForwardRef
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from numbers import Integral
from types import NoneType
from typing import (
    Any,
    Final,
    Literal,
    TypeAlias,
    Union,
    Unpack,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    is_protocol,
)

from raft_actors.errors import ConfigError, RaftActorsError, WrongArgumentType

Check: TypeAlias = Callable[[str, Any], Any]
"""Receives a parameter's name and its argument. Returns the value to use, or raises a `ValueError` that names it."""

DAY_S: Final = 86_400.0
_INTEGERS: Final = ("int8", "int16", "int32", "int64", "longlong", "uint8", "uint16", "uint32", "uint64", "ulonglong")
_PLAIN: Final[dict[str, Callable[[Any], Any]]] = {
    "bool": bool,
    **dict.fromkeys(_INTEGERS, int),
    **dict.fromkeys(("float16", "float32", "float64"), float),
    "str_": str.__str__,  # str() and .item() drop zeros at the end
    "bytes_": bytes,
}
"""Maps the name of a NumPy class to the function that converts its scalars to equal plain values."""
_ARGUMENT_ERRORS: Final = (TypeError, ValueError, AttributeError, LookupError)
_ALSO_ACCEPTED: Final[dict[Any, Any]] = {int: Integral, str: str | os.PathLike, float: object, bool: object}
"""What passes for these classes. Numbers and flags have checks of their own."""
_SCHEME: Final = re.compile(r"(s3|gs|az):|[a-z][a-z0-9+.-]*:/", re.IGNORECASE)
"""Also matches a URI that has lost a slash, as in a `pathlib.Path`. Taken for a file's name, it would be repeated."""


# -- the checks -------------------------------------------------------------------------------------------------------


def plain(value: Any) -> Any:
    """Converts a NumPy scalar to bool, int, float, str or bytes. Returns any other value unchanged."""
    kind = type(value)
    if kind is str:  # fast path: every key passes through here
        return value
    convert = _PLAIN.get(kind.__name__) if kind.__module__ == "numpy" else None
    return value if convert is None else convert(value)


def flag(name: str, value: object) -> bool:
    """Accepts a bool, 0 or 1."""
    value = plain(value)
    if not (isinstance(value, int) and value in (0, 1)):
        raise ConfigError(rejection(name, value, "True or False"))
    return bool(value)


def callback(name: str, value: object) -> object:
    """Accepts anything that can be called."""
    if not callable(value):
        raise ConfigError(rejection(name, value, "a function"))
    return value


def number(expected: str, is_in_range: Callable[[float], bool], error: type[RaftActorsError] = ConfigError) -> Check:
    """Returns the check of a range. `expected` follows "must be" in the error. NaN fails every comparison."""

    def check(name: str, value: Any) -> Any:
        if type(value) in (int, float) and is_in_range(value):  # the usual case, which a `put` should not notice
            return value
        value = plain(value)
        if isinstance(value, bool) or not isinstance(value, (int, float)) or not is_in_range(value):
            raise error(rejection(name, value, expected))
        return value

    return check


def bounded[T](name: str, values: Iterable[T], length_max: int = 10_000) -> tuple[T, ...]:
    """Returns the values of a caller's iterable, which may be endless. Raises `ConfigError` if there are too many."""
    first = tuple(itertools.islice(values, length_max + 1))
    if len(first) > length_max:
        raise ConfigError(f"{name} has more than {length_max:,} elements: pass fewer")
    return first


def each(check: Check) -> Check:
    """Returns the check of a sequence whose elements must pass `check`."""

    def check_each(name: str, values: object) -> tuple[Any, ...]:
        if isinstance(values, str) or not isinstance(values, Iterable):
            raise ConfigError(rejection(name, values, "a list or a tuple"))
        return tuple(check(f"{name}[{at}]", value) for at, value in enumerate(bounded(name, values)))

    return check_each


def is_uri(text: str) -> bool:
    """Whether the text begins with a scheme, known or not."""
    return _SCHEME.match(text) is not None


def expanded_path(path: str) -> str:
    """Expands this process's `$VARIABLES` in the path, and then its `~`."""
    return os.path.expanduser(os.path.expandvars(path))


def reject_uri(name: str, path: object) -> None:
    """Raises `ConfigError` if an argument that names a local file or folder has got a URI, which may hold a secret."""
    if is_uri(str(path)):
        raise ConfigError(f"{name} takes no URI: give a path on a file system")


def rejection(name: str, value: object, expected: str) -> str:
    """Returns the error's message. It repeats only a number, because a misplaced argument may be a secret."""
    shown = repr(value) if isinstance(value, int | float | None) else f"<{type(value).__name__}>"
    return f"{name}={shown:.80} must be {expected}"


TIMEOUT: Final = number(
    f"seconds above 0, at most {DAY_S:g}, or None for no limit", lambda s: 0 < s <= DAY_S or s == math.inf
)
"""The timeout of a client's read or write."""
WAIT: Final = number(f"seconds from 0 to {DAY_S:g}, or None for no limit", lambda s: 0 <= s <= DAY_S or s == math.inf)
"""The timeout of a client's wait for a lock, an item or a value. With 0, the call tries once."""
TIME_LIMIT: Final = number("seconds, at least 0", lambda s: s >= 0)
"""Any other limit, such as that of a start. It may be `math.inf`."""
DURATION: Final = number("seconds, finite and at least 0", lambda s: 0 <= s < math.inf)
MILLISECONDS: Final = number("milliseconds, finite and at least 0", lambda ms: 0 <= ms < math.inf)
SHARE: Final = number("a number from 0 to 1", lambda share: 0 <= share <= 1)


# -- the decorator ----------------------------------------------------------------------------------------------------


def checked[F: Callable[..., Any]](**checks: Check) -> Callable[[F], F]:
    """Returns a decorator for a function, or for a dataclass. `checks` names those that the signature does not imply.

    A coroutine function raises when it is awaited, and any other function when it is called.
    """

    def decorate(function: Any) -> Any:
        if isinstance(function, type):
            cast("Any", function).__init__ = decorate(vars(function)["__init__"])
            return function
        apply = _ArgumentChecks(function, checks).apply

        def call(*args: Any, **options: Any) -> Any:
            __tracebackhide__ = True  # pytest then shows the user's line
            try:
                args = apply(args, options)
                return function(*args, **options)
            except _ARGUMENT_ERRORS as error:
                _name_wrong_type(error, function, args, options)
                raise

        async def call_async(*args: Any, **options: Any) -> Any:
            try:
                args = apply(args, options)
                return await function(*args, **options)
            except _ARGUMENT_ERRORS as error:
                _name_wrong_type(error, function, args, options)
                raise

        return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)

    return decorate


def unchecked[F: Callable[..., Any]](function: F) -> F:
    """Returns the function that `checked` has wrapped, or else `function` itself."""
    return cast("F", getattr(function, "__wrapped__", function))


class _ArgumentChecks:
    """The checks of one function's parameters."""

    def __init__(self, function: Callable[..., Any], named: dict[str, Check]) -> None:
        parameters = inspect.signature(function).parameters  # noqa: TID251 - of our own code
        assert named.keys() <= parameters.keys(), f"{function.__qualname__} lacks {named.keys() - parameters.keys()}"
        namespace = inspect.unwrap(function).__globals__
        self._by_name: dict[str, Check] = {}
        self._positions: list[tuple[int, str]] = []
        for at, (name, parameter) in enumerate(parameters.items()):
            types, literals = _alternatives(function.__annotations__.get(name, "Any"))
            if check := named.get(name) or _implied_check(name, types, namespace):
                self._by_name[name] = _also_accepting(parameter.default, literals, check)
                if parameter.kind is not parameter.KEYWORD_ONLY:
                    self._positions.append((at, name))

    def apply(self, args: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, ...]:
        """Checks the arguments of one call. Replaces those in `options`, and returns the new positional ones."""
        for name, value in options.items():
            if name in self._by_name:
                options[name] = self._by_name[name](name, value)
        for at, name in self._positions:
            if at < len(args):
                args = (*args[:at], self._by_name[name](name, args[at]), *args[at + 1 :])
        return args


def _also_accepting(default: object, literals: tuple[object, ...], check: Check) -> Check:
    def check_others(name: str, value: object) -> object:
        # The type comes first, because `in` would compare an array element by element.
        if value is default or (type(value) in (str, NoneType) and value in literals):
            return value
        return check(name, value)

    return check_others


def _implied_check(name: str, types: tuple[str, ...], namespace: dict[str, Any]) -> Check | None:
    if name == "timeout" or name.endswith("timeout_s"):
        return TIMEOUT
    if types == ("bool",):
        return flag
    if len(types) == 1 and Callable in (namespace.get(types[0]), get_origin(namespace.get(types[0]))):
        return callback
    return None


@functools.cache
def _alternatives(annotation: str) -> tuple[tuple[str, ...], tuple[object, ...]]:
    """Splits "bool | Literal['all'] | None" into the types `("bool",)` and the literals `("all", None)`.

    The text is not evaluated, because it may name classes that only a type checker imports.
    """
    match ast.parse(annotation, mode="eval").body:
        case ast.BinOp(left, ast.BitOr(), right):
            first, second = _alternatives(ast.unparse(left)), _alternatives(ast.unparse(right))
            return first[0] + second[0], first[1] + second[1]
        case ast.Constant(None):
            return (), (None,)
        case ast.Subscript(ast.Name("Literal"), values):
            return (), tuple(each.value for each in ast.walk(values) if isinstance(each, ast.Constant))
        case _:
            return (annotation.partition("[")[0],), ()


# -- the types of the other arguments ---------------------------------------------------------------------------------


def typed[T](target: T) -> T:
    """Lets a function, or a class's constructor and public methods, raise `WrongArgumentType` at once."""
    if isinstance(target, type):
        for name, method in vars(target).items():
            if inspect.isfunction(method) and (name == "__init__" or not name.startswith("_")):
                setattr(target, name, typed(method))
        return target

    def call(*args: Any, **options: Any) -> Any:
        require_types(function, *args, **options)
        return function(*args, **options)

    return cast("T", functools.wraps(function := cast("Any", target))(call))


def require_types(function: Any, /, *args: Any, **options: Any) -> None:
    """Does the check of `typed`. A hot path calls this itself, and only if an argument lacks its usual class."""
    for _, message in _wrong_types(function, args, options):
        raise WrongArgumentType(message)


def _name_wrong_type(error: Exception, function: Any, args: tuple[Any, ...], options: dict[str, Any]) -> None:
    """Replaces an error of Python or of a library if an argument has the wrong type. Ours only gets its name."""
    for name, message in _wrong_types(function, args, options):
        if not isinstance(error, RaftActorsError):
            raise WrongArgumentType(f"{message} ({error})") from error
        if name not in str(error):
            error.add_note(message)


def _wrong_types(function: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields the name and the message for each argument that does not match its annotation."""
    signature, hints = _signature_and_hints(function)
    try:
        arguments = signature.bind(*args, **options).arguments
    except TypeError:  # Python's own error says what is missing
        return
    for name, value in arguments.items():
        parameter, hint = signature.parameters[name], hints.get(name, Any)
        given = [(name, each, hint) for each in (value if parameter.kind is parameter.VAR_POSITIONAL else [value])]
        if parameter.kind is parameter.VAR_KEYWORD:
            fields = get_type_hints(*get_args(hint)) if get_origin(hint) is Unpack else {}
            given = [(key, each, fields.get(key, Any)) for key, each in value.items()]
        for key, each, expected in given:
            if each is not parameter.default and not _matches(each, expected):
                text = re.sub(r"(\w+\.)+|ForwardRef\('(.*?)'.*?\)", r"\2", inspect.formatannotation(expected))
                yield key, rejection(key, each, f"of the type {text}")


@functools.cache
def _signature_and_hints(function: Any) -> tuple[inspect.Signature, dict[str, Any]]:
    """A class that only a type checker imports stays a `ForwardRef`."""
    scope, texts = inspect.unwrap(function).__globals__, function.__annotations__.items()
    hints = {name: ForwardRef(str(text)).evaluate(globals=scope, format=Format.FORWARDREF) for name, text in texts}
    return inspect.signature(function), hints  # noqa: TID251 - of our own code


def _matches(value: Any, hint: Any) -> bool:
    """Any iterable but a string passes for a sequence. A hint that is no plain class or union accepts everything."""
    hint = getattr(hint, "__value__", getattr(hint, "__supertype__", hint))  # an alias, or a `NewType`
    kind, parts = get_origin(hint) or hint, get_args(hint)
    if isinstance(hint, ForwardRef):
        names = {"None" if value is None else "", *(each.__name__ for each in type(value).__mro__)}
        return any(word in names or len(word) == 1 for word in re.findall(r"\w+", hint.__forward_arg__))  # as in T
    if kind is Union:
        return any(_matches(value, part) for part in parts)
    if kind is Literal:
        return isinstance(value, type(parts[0]))
    if not isinstance(kind, type) or kind.__module__ == "typing" or is_protocol(kind):
        return True
    if parts and issubclass(kind, Iterable) and not issubclass(kind, Mapping):
        is_iterable = isinstance(value, Iterable) and not isinstance(value, str)
        items = value if isinstance(value, list | tuple | set) and kind is not tuple else ()
        return is_iterable and all(_matches(item, parts[0]) for item in items)
    return isinstance(value, str if issubclass(kind, StrEnum) else _ALSO_ACCEPTED.get(kind, kind))
