"""Keeps stored bytecode from running on another version of Python, where it would crash the process.

A pickle holds the bytecode of a lambda, of a script's function, and of the methods in a class's definition. So
`reduce_code` stores each code object with its Python's *magic number*, which changes whenever bytecode does. Code with
another number is *foreign*. `load_code` replaces it with a *stub*: code that raises `PythonMismatch` when it is called.
The stub keeps the foreign code in a constant, and `reduce_code` stores that again. So nothing is lost if a value is
read and written back, even if Ray has sent it to another process in between.
"""

from __future__ import annotations

import types
from collections.abc import Iterator
from functools import lru_cache
from importlib.util import MAGIC_NUMBER
from typing import Any, Final, NoReturn

from raft_actors.kv import cpython
from raft_actors.kv.errors import PythonMismatch
from raft_actors.kv.pickling.classes import library

_CODE, _CONSTANTS, _NAMES, _QUALNAME, _FREE_VARIABLES = 6, 7, 8, 12, 16
"""Positions among the arguments of `types.CodeType`."""
_FOREIGN: Final = "the foreign code of a stub"
_MAGIC_OF_3_14: Final = b"+\x0e\r\n"
_RESUME, _LOAD_CONST, _LOAD_SMALL_INT, _EXTENDED_ARG = 128, 82, 94, 69
"""The numbers of these instructions in Python 3.14, whichever Python reads the code."""
_PROLOGUE: Final = {97, 60, 34, 31, _EXTENDED_ARG}
"""Likewise for MAKE_CELL, COPY_FREE_VARS, RETURN_GENERATOR and POP_TOP."""


def reduce_code(code: Any) -> tuple[Any, ...]:
    """Returns the reduction of a code object, or of the class of code objects."""
    if code is types.CodeType:  # a load takes cloudpickle's name of this class for a call of `load_code`
        return getattr, (types, "CodeType")
    return load_code, _foreign_in(code) or (MAGIC_NUMBER, *library().Pickler.dispatch_table[type(code)](code)[1])


def load_code(magic: bytes | None, *parts: Any) -> types.CodeType:
    """Returns the code, or a stub if the code is foreign. `parts`: the arguments of `types.CodeType`."""
    if _writer_of(magic, parts[_CODE]) == MAGIC_NUMBER:
        return types.CodeType(*parts)
    # cloudpickle stores a function with the global variables that its code reads, so the stub must seem to read them.
    nested = [name for each in parts[_CONSTANTS] if type(each) is types.CodeType for name in each.co_names]
    names = dict.fromkeys([*parts[_NAMES], *nested])
    blank = _blank_stub(len(names), len(parts[_FREE_VARIABLES]))
    return blank.replace(
        co_consts=tuple((_FOREIGN, magic, *parts) if each == _FOREIGN else each for each in blank.co_consts),
        co_names=(__name__, reject.__name__, *names),
        co_freevars=parts[_FREE_VARIABLES],
        co_name=parts[_QUALNAME].rpartition(".")[2],
        co_qualname=parts[_QUALNAME],
    )


def _writer_of(magic: bytes | None, instructions: bytes) -> bytes | None:
    """Returns the magic number of the Python that has compiled stored code; None for an unknown one before 3.14.

    Releases up to 3.2 stored no magic number, and ran on Python 3.11 to 3.14. All code begins with the instruction
    RESUME, after a prologue, and only 3.14 among these versions gives that instruction 3.14's number."""
    first = next((each for each in instructions[::2] if each not in _PROLOGUE), None)
    return magic or (_MAGIC_OF_3_14 if first == _RESUME else None)


@lru_cache(256)
def _blank_stub(global_count: int, free_count: int) -> types.CodeType:
    """Compiles a stub that names so many global and free variables, after the call that raises."""
    free = [f"free_{number}" for number in range(free_count)]
    variables = [*free, *(f"global_{number}" for number in range(global_count))]
    source = f"""
def enclosing({", ".join(free)}):
    def stub(*_arguments, **_keywords):
        from {__name__} import {reject.__name__} as _reject
        _reject({_FOREIGN!r})
        return [{", ".join(variables)}]
    return stub
"""
    exec(compile(source, "<code of another Python>", "exec"), scope := dict[str, Any]())
    code: types.CodeType = scope["enclosing"](*free).__code__
    return code


def reject(foreign: tuple[Any, ...]) -> NoReturn:
    """Is what a stub calls, with its constant."""
    _, _magic, *parts = foreign
    raise PythonMismatch(
        f"another version of Python has stored the function {parts[_QUALNAME]}, so it cannot run here: replace it, and "
        "write the value again. If it is a method, define or import its class, and pass a class that has moved to "
        "kv.register_types(kv.TypeRule(cls, old_names=[...]))"
    )


def _foreign_in(code: types.CodeType) -> tuple[Any, ...] | None:
    """Returns a stub's arguments of `load_code`, or None for other code."""
    return next((each[1:] for each in code.co_consts if type(each) is tuple and each[:1] == (_FOREIGN,)), None)


def is_foreign(function: object) -> bool:
    """Whether the object is a function whose code is a stub."""
    return type(function) is types.FunctionType and _foreign_in(function.__code__) is not None


def vocabulary(code: types.CodeType) -> set[str]:
    """Returns the names and constants that the code uses. One source gives the same ones on most versions of Python."""
    if (foreign := _foreign_in(code)) is not None:
        magic, *parts = foreign
        names, constants = parts[_NAMES], parts[_CONSTANTS]
        if _writer_of(magic, parts[_CODE]) == _MAGIC_OF_3_14:
            constants = list(_loaded_in_3_14(parts[_CODE], constants))
    else:
        names, constants = code.co_names, cpython.constants_of(code)
    found = [vocabulary(each) if type(each) is types.CodeType else {repr(each)} for each in constants]
    return {*names, *code.co_freevars}.union(*found) - {"None"}  # older code has None even if it does not use it


def _loaded_in_3_14(instructions: bytes, constants: tuple[Any, ...]) -> Iterator[Any]:
    """Yields the constants that code of Python 3.14 loads. Its table lacks small integers, and has unused constants."""
    high = 0
    for number, low in zip(instructions[::2], instructions[1::2], strict=True):
        argument = high | low
        high = argument << 8 if number == _EXTENDED_ARG else 0
        if number == _LOAD_CONST:
            yield constants[argument]
        elif number == _LOAD_SMALL_INT:
            yield argument


def has_loaded_foreign_code() -> bool:
    """False proves that no load of this process has met foreign code."""
    return _blank_stub.cache_info().currsize > 0
