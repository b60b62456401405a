"""Every public call rejects a wrong flag, callback, time or share before it does anything (common/checks.py).

The test finds such parameters by their annotations, defaults and names. It calls each function with one wrong argument,
and with an `Untouchable` for `self` and the other required ones. So a call that begins its work first fails the test.
"""

from __future__ import annotations

import inspect
import math
import re
from collections.abc import Callable, Iterator
from functools import partial
from inspect import Parameter
from typing import Any, NamedTuple, NoReturn, get_origin

import click
import pytest

from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.common import checks
from raft_actors.kv import calls
from raft_actors.kv.cli.main import cli as raft_kv
from tests.support.public_calls import PublicCall, public_calls

NOT_CALLED_BY_USERS = re.compile(
    # The constructors of results and handles, which the library creates.
    r"(Archive(Owner|Point|Report)|Change|Durable(Message|State)|Entry|FaultEffect|HeldCall|Holding|Member(Row|Status)"
    r"|RaftVerdict|RaftViolation|RayNode|Replay|Run|RunVerdict|Simulation|SnapshotMeta|Verdict"
    r"|(Async)?(Barrier|Lock|Semaphore|Transaction|Watch)|Async(BatchClaim|Claim|Lease|Permit))\.__init__"
    # Methods that only the library calls.
    r"|OpenStorage\.__call__|FaultInjector\.\w+|Limits\.check_ttl"
)


class Kind(NamedTuple):
    pattern: str
    """Is searched in "name: annotation = default"."""
    wrong: tuple[object, ...]
    valid: object
    cure: str


CALLBACK = Kind(
    r"^(on_\w+|\w*progress): .*(?<!= True)(?<!= False)$|: (.* \| )?(Callable|OpenStorage)\b",
    wrong=(True, 1.5),
    valid=print,
    cure="`@checked()`, or `@checked({name}=callback)` if the annotation is more than a `Callable` or None",
)
FLAG = Kind(
    r": (.* \| )?bool\b| = (True|False)$",
    wrong=("false", "", 2, 1.0, [], b"0"),
    valid=True,
    cure="`@checked()`, and annotate the parameter as `bool`",
)
NUMBER = Kind(
    r"^(\w+_(s|ms|ns)(_min|_max)?|ms|timeout|t_end|window|after): |: .*\bfloat\b",
    wrong=(math.nan, -math.inf, -2, "soon", True, [math.nan], (-2, -1)),
    valid=1,
    cure="`@checked({name}=RANGE)`, where RANGE is TIMEOUT, DURATION, TIME_LIMIT, WAIT, SHARE or a new `number(...)`",
)

CHECKED_IN_THE_CALL = {"kv.enqueue:delay_s", "kv.send:delay_s"}
"""The error must undo the durable call (tests/unit/addons/durable_actors/test_state.py, "bad delay")."""

CHECK_THEIR_OWN_TYPES = re.compile(
    r"analysis\.(actor_crashes|attribute_writes|batch_sizes|overview|replication_lag|resources|run_calls)"  # only a run
    r"|kv\.(enqueue|register_types|testing\.crash)"
)

ALSO_VALID = {
    "analysis.plot_messages:start_s": (-2,),
    "analysis.plot_messages:end_s": (-2,),
    "RestoreConfig.__init__:point": (-2, "soon"),  # seconds since 1970, or a name
}


class Touched(BaseException):
    """A call has begun its work. No `except Exception` of the product hides this."""


class Untouchable:
    """Its attributes may be read, and nothing else."""

    run = staticmethod(calls.run)
    """A blocking method passes its coroutine to `self._calls.run`."""

    def __getattr__(self, _: str) -> Untouchable:
        return self

    def _touch(self, *_: object, **__: object) -> NoReturn:
        raise Touched

    __call__ = __setattr__ = __iter__ = __bool__ = __fspath__ = _touch


def kind_of(call: PublicCall, parameter: Parameter) -> Kind | None:
    namespace = inspect.unwrap(call.function).__globals__

    def expand_alias(word: re.Match[str]) -> str:
        found = namespace.get(word[0])
        return str(found).replace("collections.abc.", "") if get_origin(found) else word[0]

    annotation = re.sub(r"\w+", expand_alias, str(parameter.annotation))
    text = f"{parameter.name}: {annotation} = {parameter.default!r}"
    return next((kind for kind in (CALLBACK, FLAG, NUMBER) if re.search(kind.pattern, text)), None)


def ways_to_call(call: PublicCall, name: str) -> Iterator[Callable[[object], object]]:
    """Yields functions that pass their argument as the parameter `name`: by keyword, and if possible by position."""
    function = call.owner if call.name.endswith(".__init__") else call.function
    parameters = inspect.signature(function).parameters
    required = {
        each.name: kind.valid if (kind := kind_of(call, each)) else Untouchable()
        for each in parameters.values()
        # `name` is included so that a call which is not rejected cannot reach the store "default".
        if (each.default is each.empty or each.name == "name")
        and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }

    def call_with(positional: list[str], value: object) -> object:
        given = required | {name: value}
        args = [given.pop(each, parameters[each].default) for each in positional]
        result = function(*args, **given)
        return calls.run(result) if inspect.iscoroutine(result) else result

    names = list(parameters)
    yield partial(
        call_with, [each for each in names if parameters[each].kind is Parameter.POSITIONAL_ONLY or each == "self"]
    )
    if parameters[name].kind is Parameter.POSITIONAL_OR_KEYWORD:
        yield partial(call_with, names[: names.index(name) + 1])


def is_rejected(call_with: Callable[[object], object], name: str, value: object) -> bool:
    try:
        call_with(value)
    except (Exception, Touched) as failure:
        return isinstance(failure, ValueError) and re.search(rf"\b{name}\b", str(failure)) is not None
    return False


def parameters_to_check() -> Iterator[tuple[PublicCall, str, Kind]]:
    for call in public_calls():
        if not NOT_CALLED_BY_USERS.fullmatch(call.name):
            for parameter in inspect.signature(call.function).parameters.values():
                if (kind := kind_of(call, parameter)) and f"{call.name}:{parameter.name}" not in CHECKED_IN_THE_CALL:
                    yield call, parameter.name, kind


def test_every_public_call_rejects_a_wrong_argument_before_anything_happens(monkeypatch: pytest.MonkeyPatch) -> None:
    matches = checks._matches
    monkeypatch.setattr(checks, "_matches", lambda value, hint: isinstance(value, Untouchable) or matches(value, hint))
    parameters, problems = list(parameters_to_check()), []
    assert len(parameters) > 400
    for call, name, kind in parameters:
        wrong = [each for each in kind.wrong if each not in ALSO_VALID.get(f"{call.name}:{name}", ())]
        if missed := [each for way in ways_to_call(call, name) for each in wrong if not is_rejected(way, name, each)]:
            problems.append(
                f"{call.name} does not reject {name}={missed[0]!r} at once: decorate it with "
                + kind.cure.format(name=name)
            )
    assert not problems, (
        "\n".join(problems) + "\n`checked` is in raft_actors/common/checks.py. It goes above `@dataclass` and "
        "`@contextmanager`, and below `@blocking`. If users never call it, add it to NOT_CALLED_BY_USERS instead."
    )


def test_every_public_function_names_an_argument_of_the_wrong_type() -> None:
    """What the wrappers then do is tested in tests/unit/common/test_argument_types.py."""
    problems = []
    for call in public_calls():
        _, hints = checks._signature_and_hints(getattr(call.function, "__func__", call.function))
        can_be_wrong = any(not checks._matches(Untouchable(), hint) for name, hint in hints.items() if name != "return")
        if call.owner is None and can_be_wrong and not is_wrapped(call.function):
            problems += [] if CHECK_THEIR_OWN_TYPES.fullmatch(call.name) else [call.name]
    assert not problems, f"decorate these with `@checked()`: {problems}"


def is_wrapped(function: Any) -> bool:
    return function is not None and (
        function.__code__.co_filename == checks.__file__ or is_wrapped(getattr(function, "__wrapped__", None))
    )


# -- the command lines ------------------------------------------------------------------------------------------------

ALSO_ACCEPTED = {"--replace-after inf", "--recover-after inf", "--time-budget inf", "--seed -1"}


def options_of(command: click.Command, path: str) -> Iterator[tuple[str, click.Parameter]]:
    for option in command.params:
        yield path, option
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from options_of(subcommand, f"{path} {name}")


def accepts(option: click.Parameter, text: str) -> bool:
    try:
        option.type.convert(text, option, None)
    except click.UsageError:
        return False
    return True


def test_every_number_of_the_command_lines_has_a_range() -> None:
    options = [*options_of(raft_kv, "raft-kv"), *options_of(raft_analysis, "raft-analysis")]
    numbers = [(path, option) for path, option in options if re.match("float|integer", option.type.name)]
    assert len(numbers) > 70
    problems = [
        f"`{path} {option.opts[0]} {text}` is accepted"
        for path, option in numbers
        for text in ("nan", "inf", "-inf", "-1")
        if accepts(option, text) and f"{option.opts[0]} {text}" not in ALSO_ACCEPTED
    ]
    assert not problems, (
        "\n".join(problems) + "\nGive the option `type=click.IntRange(...)`, or for a time `type=Seconds(RANGE)` "
        "(raft_actors/common/command_line.py)."
    )
