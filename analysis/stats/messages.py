"""Turns the RPCs between members into messages: requests and replies, each with its departure, arrival and fate.

`plot_messages` and the replay draw them. Only the caller records an RPC (raft_actors/recording/calls.py). A simulation
adds when the request arrived and when the reply was sent. On Ray, and in a run of release 4.0 or earlier, these two
times are estimates: each way takes half the link's median round trip of a heartbeat, and at most half of the call.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import Any, Final, NamedTuple

import pandas as pd

from raft_actors.analysis.frames import events_of, typed_table
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.faults import KILLS, hits_peer
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.recording.schema import MESSAGES_SINCE_FORMAT, RUN_FORMAT

PRE_VOTE_BYTES: Final = 84
"""The fixed size of a PreVote. RequestVote and TimeoutNow, which share its method `request_vote`, are shorter."""
ONE_WAY: Final = ("hello", "report_hashes")
"""The methods without a reply."""
ANSWERED: Final = ("ok", "late")
DEFAULT_WAY_NS: Final = 1_000_000
"""The time of a message in a run without any answered heartbeat."""
_ENTRY_NAMES: Final = {
    "AppendEntries": "prev_log",
    "heartbeat": "prev_log",
    "InstallSnapshot": "last_included",
}
"""The paper's name for the entry in a request, unless it is "last_log"."""
_ACCEPTED_NAMES: Final = {"PreVote": "vote_granted", "RequestVote": "vote_granted", "TimeoutNow": "campaigns"}
"""The name of the column `accepted` in a reply, unless it is "success"."""
DTYPES: Final = {
    "call": "int64",
    "kind": "string",
    "is_reply": "bool",
    "src": "int64",
    "dst": "int64",
    "t_sent": "int64",
    "t_end": "int64",
    "fate": "string",
    "is_estimated": "bool",
    "accepted": "boolean",
    "fields": "object",
}


def between_members(run: Run) -> pd.DataFrame:
    """Returns the RPCs that members sent. In the column `src`, a member is a number and a client is a string."""
    members = [sender for sender in run.rpcs["src"].unique() if not isinstance(sender, str)]
    return run.rpcs[run.rpcs["src"].isin(members)]


def messages(run: Run, start_ns: float | None = None, end_ns: float | None = None) -> pd.DataFrame:
    """Returns a row for each message between members that is under way at some time in the window, by departure.

    Columns: `call`, the row of `run.rpcs`; `kind`, Raft's name for the request, "heartbeat", or else the method;
    `is_reply`; `src`; `dst`; `t_sent` and `t_end`, in ns since the run's start; `fate`; `is_estimated`; `accepted`, as
    in `run.rpcs`, null for a request; `fields`, a dict of the known fields by the paper's names.

    | `fate` | meaning | `t_end` |
    |---|---|---|
    | delivered | | its arrival |
    | unavailable | the receiver was down, or failed the call | its arrival |
    | dropped | by a fault. On Ray, a dropped reply counts as a dropped request | when it would have arrived |
    | open | nothing more is known | the end of the run; on Ray, of the sender |
    """
    start, end = -math.inf if start_ns is None else start_ns, math.inf if end_ns is None else end_ns
    rpcs = between_members(run)
    has_ended = rpcs["outcome"].isin(ANSWERED) & (rpcs["t_sent"] + 1e6 * rpcs["latency_ms"] + 1 < start)
    found = messages_of(run, rpcs[(rpcs["t_sent"] <= end) & ~has_ended])
    return found[(found["t_sent"] <= end) & (found["t_end"] >= start)].reset_index(drop=True)


def messages_of(run: Run, rpcs: pd.DataFrame) -> pd.DataFrame:
    """Like `messages`, for these rows of `between_members(run)`."""
    reader = _Reader(run)
    calls = rpcs.drop(columns="time").astype(object)
    rows = [
        message
        for call, rpc in zip(calls.index, calls.where(calls.notna(), None).to_dict("records"), strict=True)
        for message in reader.messages(call, rpc)
    ]
    return typed_table(sorted(rows, key=lambda row: row["t_sent"]), DTYPES)


class _Trip(NamedTuple):
    """When one message was sent, when it arrived or was lost, and its outcome."""

    t_sent: int
    t_end: int
    fate: str
    is_estimated: bool


class _Reader:
    """Reads the messages of a call from its row, and from what the rest of the run says about its two members."""

    def __init__(self, run: Run) -> None:
        self._is_simulated = bool(run.meta.get("simulated"))
        self._has_times = self._is_simulated and run.meta.get("format", RUN_FORMAT) >= MESSAGES_SINCE_FORMAT
        self._end_ns = end_ns(run)
        self._ways_ns, self._usual_way_ns = _ways_ns(run.rpcs)
        self._states = _states(run)
        self._learned_ns: dict[tuple[int | None, object, object], int] = {}
        """By member, term and leader: when the member first knew of them. The leader None stands for the term alone."""
        for at_ns, member, details in events_of(run, "role"):
            leader = member if details.get("role") == "leader" else details.get("leader")
            for key in ((member, details.get("term"), None), (member, details.get("term"), leader)):
                self._learned_ns.setdefault(key, at_ns)

    def messages(self, call: int, rpc: Mapping[Any, Any]) -> Iterator[dict[str, Any]]:
        """Yields the request's row, and the reply's if there is one. A null in `rpc` is None."""
        kind, src, dst = self._kind(rpc), rpc["src"], rpc["dst"]
        request, reply = self._recorded(rpc) if self._has_times else self._estimated(rpc, kind)
        entry = _ENTRY_NAMES.get(kind, "last_log")
        fields = {
            "term": rpc["term"],
            f"{entry}_index": rpc["log_index"],
            f"{entry}_term": rpc["log_term"],
            "entries": rpc["entries"],
            "leader_commit": rpc["leader_commit"],
        }
        shared = {"call": call, "kind": kind}
        yield shared | request._asdict() | {"is_reply": False, "src": src, "dst": dst, "fields": _known(fields)}
        if reply is not None:
            accepted = rpc["accepted"]
            fields = {
                "term": rpc["reply_term"],
                _ACCEPTED_NAMES.get(kind, "success"): accepted,
                "match_index": rpc["match_index"],
            }
            own = {"is_reply": True, "src": dst, "dst": src, "accepted": accepted, "fields": _known(fields)}
            yield shared | reply._asdict() | own

    def _kind(self, rpc: Mapping[Any, Any]) -> str:
        if rpc["method"] == "append_entries":
            return "heartbeat" if rpc["entries"] == 0 else "AppendEntries"
        if rpc["message"] is not None:
            return str(rpc["message"])
        if rpc["method"] != "request_vote":
            return "InstallSnapshot" if rpc["method"] == "install_snapshot" else str(rpc["method"])
        if rpc["bytes"] == PRE_VOTE_BYTES:
            return "PreVote"
        is_from_leader = rpc["t_sent"] > self._learned_ns.get((rpc["src"], rpc["term"], rpc["src"]), math.inf)
        return "TimeoutNow" if is_from_leader else "RequestVote"

    def _recorded(self, rpc: Mapping[Any, Any]) -> tuple[_Trip, _Trip | None]:
        """Returns the trips of a call whose row has the times at the callee."""
        sent, arrived, replied, outcome = rpc["t_sent"], rpc["t_arrived"], rpc["t_replied"], rpc["outcome"]
        if arrived is None:
            end = max(sent, self._end_ns) if outcome == "open" else sent + self._way_ns(rpc)
            return _Trip(sent, end, outcome, False), None
        if replied is None:
            has_failed = outcome == "unavailable" or (outcome == "open" and self._is_down(rpc["dst"], arrived))
            return _Trip(sent, arrived, "unavailable" if has_failed else "delivered", False), None
        request = _Trip(sent, arrived, "delivered", False)
        if outcome in ANSWERED:
            return request, _Trip(replied, max(replied, sent + _latency_ns(rpc)), "delivered", False)
        due = replied + self._way_ns(rpc)
        if outcome != "open":
            return request, _Trip(replied, due, "dropped", False)
        if (died := self._next_death_ns(rpc)) is not None:
            return request, _Trip(replied, max(due, died), "unavailable", True)
        return request, _Trip(replied, max(replied, self._end_ns), "open", False)

    def _estimated(self, rpc: Mapping[Any, Any], kind: str) -> tuple[_Trip, _Trip | None]:
        """Returns the trips of a call of which only the caller's times are known."""
        sent, outcome, way = rpc["t_sent"], rpc["outcome"], self._way_ns(rpc)
        if outcome == "open":
            return _Trip(sent, max(sent, self._next_death_ns(rpc) or self._end_ns), outcome, True), None
        if outcome == "dropped":
            return _Trip(sent, sent + way, outcome, True), None
        latency, is_one_way = _latency_ns(rpc), rpc["method"] in ONE_WAY
        way = latency if is_one_way and self._is_simulated else min(way, latency // 2)
        if outcome == "unavailable":
            return _Trip(sent, sent + way, outcome, True), None
        arrived = sent + way
        if kind != "PreVote":  # the request may be what has taught its receiver the term, or the leader
            leader = rpc["src"] if kind in _ENTRY_NAMES else None
            if sent <= (learned := self._learned_ns.get((rpc["dst"], rpc["term"], leader), arrived)) < arrived:
                arrived = learned
        reply = None if is_one_way else _Trip(sent + latency - way, sent + latency, "delivered", True)
        return _Trip(sent, arrived, "delivered", True), reply

    def _way_ns(self, rpc: Mapping[Any, Any]) -> int:
        ways_ns, src, dst = self._ways_ns, rpc["src"], rpc["dst"]
        return ways_ns.get((src, dst), ways_ns.get((dst, src), self._usual_way_ns))

    def _next_death_ns(self, rpc: Mapping[Any, Any]) -> int | None:
        """Returns when the process that made the call is known to have ended."""
        states = self._states.get(rpc["src"], [])
        position = bisect_right(states, rpc["t_sent"], key=itemgetter(0))
        return states[position][0] if position < len(states) else None

    def _is_down(self, member: int, at_ns: int) -> bool:
        states = self._states.get(member, [])
        position = bisect_right(states, at_ns, key=itemgetter(0))
        return position > 0 and not states[position - 1][1]


def _known(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _latency_ns(rpc: Mapping[Any, Any]) -> int:
    return max(0, round(1e6 * float(rpc["latency_ms"] or 0)))


def _ways_ns(rpcs: pd.DataFrame) -> tuple[dict[Any, int], int]:
    """Returns half the median round trip of a heartbeat, by caller and callee, and over all links."""
    is_heartbeat = (rpcs["entries"] == 0).fillna(False) & (rpcs["outcome"] == "ok") & (rpcs["latency_ms"] >= 0)
    heartbeats = rpcs.loc[is_heartbeat, ["src", "dst", "latency_ms"]]
    if heartbeats.empty:
        return {}, DEFAULT_WAY_NS
    by_link = heartbeats.groupby(["src", "dst"], observed=True)["latency_ms"].median()
    return {link: round(5e5 * ms) for link, ms in by_link.items()}, round(5e5 * heartbeats["latency_ms"].median())


def _states(run: Run) -> dict[int | None, list[tuple[int, bool]]]:
    """Returns, by member and in order, each time at which its peer was killed or changed its state, and whether it
    runs from then on."""
    kills = run.faults[run.faults["kind"].isin(KILLS) & hits_peer(run.faults)]
    changes = [(at_ns, member, False) for at_ns, member in zip(kills["t_start"], kills["target"], strict=True)]
    changes += [(at_ns, member, of.get("state") == "running") for at_ns, member, of in events_of(run, "state")]
    by_member: dict[int | None, list[tuple[int, bool]]] = {}
    for at_ns, member, is_running in sorted(changes, key=itemgetter(0)):
        by_member.setdefault(member, []).append((at_ns, is_running))
    return by_member
