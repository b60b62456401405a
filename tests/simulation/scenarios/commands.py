"""The commands of the scenario files. Most call one method of the rig's `Group`. See test_scenarios.py.

MESSAGES selects messages in flight, by default all:

- by sender and recipient: `1 2` (from 1 to 2), `* 2` (to 2)
- by method: `append`, `vote`, `hello`, `ended`, `state_hashes`, `install`, `slice`, `join`
- by part: `request`, `reply`

ATTEMPT is `c1` (batch 1 of client c, with one command) or `c1#2` (its second attempt).
"""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import groupby
from typing import Final, TypedDict

from raft_actors.core.types import MemberId
from raft_actors.errors import StorageError
from raft_actors.peer.engine import PeerEngine
from raft_actors.protocol.peer_messages import Hello, decode_envelope, decode_hello, encode_envelope, encode_hello
from tests.simulation.rig.network import RUN_SHOWN_MAX, Flight
from tests.simulation.rig.rig import NEVER_MS, Group
from tests.simulation.scenarios.change_commands import CHANGE_COMMANDS
from tests.simulation.scenarios.disk_commands import DISK_COMMANDS
from tests.simulation.scenarios.scene import Handler, Scene, each, options_of
from tests.support.server.builders import Journal, attempt_at, batch, replace_machine


class Messages(TypedDict, total=False):
    """A selection of messages in flight."""

    src: int | None
    dst: int | None
    method: str
    part: str


METHODS: Final = {
    "append": "append_entries",
    "vote": "request_vote",
    "hello": "hello",
    "ended": "peer_ended",
    "state_hashes": "report_hashes",
    "install": "install_snapshot",
    "slice": "read_snapshot",
    "join": "join",
}


def _messages(words: list[str]) -> Messages:
    chosen = Messages()
    ends = [None if word == "*" else int(word) for word in words if word == "*" or word.isdigit()]
    if ends:
        chosen["src"], chosen["dst"] = ends
    for word in words:
        if word in METHODS:
            chosen["method"] = METHODS[word]
        elif word in ("request", "reply"):
            chosen["part"] = word
        else:
            assert word == "*" or word.isdigit(), f"{word!r} chooses no message"
    return chosen


# -- messages ---------------------------------------------------------------------------------------------------------


def _deliver(scene: Scene, words: list[str]) -> None:
    """`deliver MESSAGES`: they arrive, and so do those that follow from them and are chosen too, until none is left."""
    scene.group.deliver_all(**_messages(words))


def _deliver_one(scene: Scene, words: list[str]) -> None:
    """`deliver-one MESSAGES`: the oldest of them arrives."""
    scene.group.deliver(**_messages(words))


def _drop(scene: Scene, words: list[str]) -> None:
    """`drop MESSAGES`: they are lost, on cut links too."""
    scene.group.drop(**_messages(words))


def _duplicate(scene: Scene, words: list[str]) -> None:
    """`duplicate MESSAGES`: they will arrive once more, last of all."""
    scene.group.duplicate(**_messages(words))


def _hold(scene: Scene, words: list[str]) -> None:
    """`hold MESSAGES`: they wait somewhere in the network, and are chosen by no other command, until `release`."""
    network = scene.group.network
    for flight in list(network.select(**_messages(words), over_cuts=True)):
        network.take(flight)
        scene.held.append(flight)


def _release(scene: Scene, words: list[str]) -> None:
    """`release`: those that were held are under way again, before all others."""
    network = scene.group.network
    network.flights, scene.held = scene.held + network.flights, []


def _reverse(scene: Scene, words: list[str]) -> None:
    """`reverse`: all messages under way change their order."""
    scene.group.reverse()


def _foreign(scene: Scene, words: list[str]) -> None:
    """`foreign MESSAGES`: they turn into messages of another cluster."""
    network = scene.group.network
    chosen = list(network.select(**_messages(words), over_cuts=True))
    network.flights = [_of_another_cluster(flight) if flight in chosen else flight for flight in network.flights]


def _of_another_cluster(flight: Flight) -> Flight:
    if flight.method == "join":
        return flight  # it says of which cluster one shall be
    assert flight.data is not None, "a call that failed says nothing of a cluster"
    if flight.method == "hello":
        hello: Hello = decode_hello(flight.data)
        return replace(flight, data=encode_hello(replace(hello, cluster_id=bytes(16))))
    return replace(flight, data=encode_envelope(replace(decode_envelope(flight.data), cluster_id=bytes(16))))


def _partition(scene: Scene, words: list[str]) -> None:
    """`partition 1,2 3`: all links between the sides are cut."""
    scene.group.partition(*([int(number) for number in side.split(",")] for side in words))


def _cut(scene: Scene, words: list[str]) -> None:
    """`cut 1 2`: what 1 sends to 2 waits until `heal`."""
    scene.group.cut(int(words[0]), int(words[1]))


def _heal(scene: Scene, words: list[str]) -> None:
    """`heal`: all links work; what waited may arrive."""
    scene.group.heal()


# -- time -------------------------------------------------------------------------------------------------------------


def _lead(scene: Scene, words: list[str]) -> None:
    """`lead 1`: like `elect`, but prints only the term."""
    group = scene.group
    length_before = len(group.event_log)
    group.elect(int(words[0]))
    group.event_log[length_before:] = [f"{words[0]} leads in term {group.state(int(words[0])).current_term}"]


def _quietly(scene: Scene, words: list[str]) -> None:
    """`quietly`, `quietly 700`, `quietly COMMAND`: `deliver`, `pass 700` or COMMAND, without printing messages."""
    group = scene.group
    length_before = len(group.event_log)
    if words and not words[0].isdigit():
        group.event_log += COMMANDS[words[0]](scene, words[1:]) or []
    else:
        if words:
            group.pass_time(int(words[0]))
        group.deliver_all()
    group.event_log[length_before:] = [line for line in group.event_log[length_before:] if " -> " not in line]


def _pass(scene: Scene, words: list[str]) -> None:
    """`pass 700`: runs timers, heartbeats and deliveries for 700 ms, and prints everything."""
    scene.group.pass_time(int(words[0]))


def _clock(scene: Scene, words: list[str]) -> None:
    """`clock 700`: advances the clock by 700 ms while all members are paused."""
    scene.group.clock.time_ms += int(words[0])


def _look(scene: Scene, words: list[str]) -> None:
    """`look 1 2`: fires each member's election timer if it is due."""
    for word in words:
        member = scene.member(word)
        deadline = member.running().election_timer.deadline
        if deadline is None or deadline.at_ms > scene.group.clock.time_ms:
            scene.group.log_event(f"{word} has time")
        else:
            scene.group.timeout(int(word))


def _timers(scene: Scene, words: list[str]) -> list[str]:
    """`timers 1 2`: how long until the election timer of each fires."""
    lines = []
    for word in words:
        deadline = scene.member(word).running().election_timer.deadline
        wait = "no election timer" if deadline is None else f"{deadline.at_ms - scene.group.clock.time_ms} ms"
        lines.append(f"{word}: {wait}")
    return lines


def _tick(scene: Scene, words: list[str]) -> None:
    """`tick 1`: runs the engine's periodic check of deadlines."""
    for word in words:
        scene.group._event(scene.member(word), PeerEngine.tick)


# -- clients ----------------------------------------------------------------------------------------------------------


def _propose(scene: Scene, words: list[str]) -> list[str]:
    """`propose 1 x [bytes=1000]`: a command without a session; x is repeated to fill the bytes."""
    (number, command), options = options_of(words)
    size = int(options.get("bytes", len(command)))
    return [str(scene.group.propose(int(number), (command * size)[:size].encode()))]


ATTEMPT: Final = re.compile(r"([a-z]+)(\d+)(?:#(\d+))?")


def _submit(scene: Scene, words: list[str]) -> None:
    """`submit 1 ATTEMPT ... [opens=0] [acked_below=2]`: attempts reach 1 at once; their results are printed."""
    (number, *labels), options = options_of(words)
    opens = options.get("opens")
    attempts = []
    for label in labels:
        match = ATTEMPT.fullmatch(label)
        assert match is not None, f"{label!r} is no attempt"
        name, sequence, again = match.groups()
        given = batch(
            int(sequence),
            f"{name}{sequence}".encode(),
            by=name,
            acked_below=int(options.get("acked_below", 0)),
            opens=None if opens is None else int(opens),
        )
        attempts.append(attempt_at(given, number=int(again or 1)))
    scene.submit(int(number), labels, attempts)


def _read(scene: Scene, words: list[str]) -> None:
    """`read 1`: starts a linearizable read at 1. The result is printed when the read ends."""
    scene.read(int(words[0]))


def _give_up(scene: Scene, words: list[str]) -> None:
    """`give-up 1`: times out all requests that wait at the application of 1."""
    application = scene.application(words[0])
    application.applier.expire(NEVER_MS)
    application.deliver()


# -- processes --------------------------------------------------------------------------------------------------------


def _restart(scene: Scene, words: list[str]) -> None:
    """`restart 1 2`: new processes on the disks; they say hello, their applications attach. Or a disk is rejected."""
    for word in words:
        try:
            scene.group.restart(int(word))
        except StorageError as rejection:
            scene.group.log_event(f"{word} does not start, {type(rejection).__name__}: {rejection}")
            continue
        storage = scene.group.peer(int(word)).storage
        if storage.recovered.torn_bytes:
            scene.group.log_event(f"{word} dropped a torn tail of {storage.recovered.torn_bytes} bytes")


class _Wrong(Journal):
    """A state machine whose results differ from those of the other members."""

    def apply(self, index: int, command: bytes) -> bytes:
        return super().apply(index, command) + b"!"


def _miscompute(scene: Scene, words: list[str]) -> None:
    """`miscompute 1`: from now on the state machine of 1 computes something else than the others."""
    for word in words:
        applier, machine = scene.application(word).applier, _Wrong()
        machine.commands = list(scene.application(word).machine.commands)
        replace_machine(applier, machine)
        scene.group.checks.known_to_differ.add(MemberId(int(word)))


def _misled(scene: Scene, words: list[str]) -> None:
    """`misled 2`: tells the checks to expect a wrong state at 2, which restores a diverged snapshot."""
    scene.group.checks.known_to_differ.update(MemberId(int(word)) for word in words)


# -- snapshots --------------------------------------------------------------------------------------------------------


def _save(scene: Scene, words: list[str]) -> list[str]:
    """`save 1 2`: requests a snapshot from each member, and prints any immediate answer."""
    return [str(answer) for answer in map(scene.group.save, map(int, words)) if answer is not None]


def _snapshots(scene: Scene, words: list[str]) -> list[str]:
    """`snapshots`: prints the log base and the newest snapshot of each running member."""
    members = scene.group.members.items()
    return [f"{number} {scene.group.snapshots(number)}" for number, member in members if member.engine is not None]


# -- looking ----------------------------------------------------------------------------------------------------------


def _show(scene: Scene, words: list[str]) -> list[str]:
    """`show`: role, term, log as the paper draws it (terms; `20*2` for twenty), commit index of all that run."""
    group = scene.group
    return [
        f"{number} {group.role(number).value} term={group.state(number).current_term} log=[{_log(group, number)}] "
        f"commit={group.commit(number)}"
        for number, member in group.members.items()
        if member.engine is not None
    ]


def _log(group: Group, number: int) -> str:
    runs = [(term, len(list(entries))) for term, entries in groupby(group.log(number).split())]
    return " ".join(f"{count}*{term}" if count > RUN_SHOWN_MAX else " ".join([term] * count) for term, count in runs)


def _log_time(scene: Scene, words: list[str]) -> list[str]:
    """`log-time`: the log time that each member knows."""
    return [
        f"{number} knows {member.engine.state.log_time_ms} ms"
        for number, member in scene.group.members.items()
        if member.engine is not None
    ]


def _applied(scene: Scene, words: list[str]) -> list[str]:
    """`applied`: the commands that each application has applied."""
    return [
        f"{number} applied [{' '.join(command.decode()[:8] for command in scene.group.applied(number))}]"
        for number, member in scene.group.members.items()
        if member.application is not None
    ]


def _dropped(scene: Scene, words: list[str]) -> list[str]:
    """`dropped`: messages that were not obeyed, by member and reason."""
    return [
        f"{number} dropped {reason}: {count}"
        for number, member in scene.group.members.items()
        if member.engine is not None
        for reason, count in sorted(member.engine.dropped.items())
    ]


COMMANDS: Final[dict[str, Handler]] = {
    "group": Scene.begin,
    # messages
    "deliver": _deliver,
    "deliver-one": _deliver_one,
    "drop": _drop,
    "duplicate": _duplicate,
    "hold": _hold,
    "release": _release,
    "reverse": _reverse,
    "foreign": _foreign,
    "partition": _partition,
    "isolate": each(Group.isolate),
    "cut": _cut,
    "heal": _heal,
    # time
    "elect": each(Group.elect),
    "lead": _lead,
    "timeout": each(Group.timeout),
    "beat": each(Group.beat),
    "quietly": _quietly,
    "pass": _pass,
    "clock": _clock,
    "look": _look,
    "tick": _tick,
    # clients
    "propose": _propose,
    "submit": _submit,
    "read": _read,
    "give-up": _give_up,
    **DISK_COMMANDS,
    **CHANGE_COMMANDS,
    # processes
    "crash": each(Group.crash),
    "report-end": each(Group.report_end),
    "wipe": each(Group.wipe),
    "restart": _restart,
    "crash-application": each(Group.crash_application),
    "attach": each(Group.start_application),
    "hold-application": each(Group.hold_application),
    "release-application": each(Group.release_application),
    "reverse-calls": each(Group.reverse_application_calls),
    "miscompute": _miscompute,
    "misled": _misled,
    # snapshots
    "save": _save,
    "hold-restore": each(Group.hold_restore),
    "release-restore": each(Group.release_restore),
    "snapshots": _snapshots,
    # looking
    "show": _show,
    "timers": _timers,
    "log-time": _log_time,
    "applied": _applied,
    "dropped": _dropped,
}
