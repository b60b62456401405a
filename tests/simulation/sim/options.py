"""The parameters of one simulation, such as group size, delays, limits and faults, drawn at random from its seed.

This is swarm testing: each seed enables only some of the faults. A failure prints its options.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, fields
from typing import Any, Final, TypeAlias

from raft_actors.client.limits import ClientLimits
from raft_actors.config import RaftConfig
from raft_actors.server.settings import HostLimits, SessionLimits
from raft_actors.simulation.durations import Durations, RangeMs

Range: TypeAlias = tuple[int, int]

SIZES: Final = (1, 2, 3, 3, 3, 3, 4, 5, 5, 6, 7)
"""Weighted towards the usual sizes, 3 and 5."""
SLOTS_MAX: Final = 7
SLOW_US: Final = 20_000
"""From this latency on, retries and heartbeats are made rarer, or they would use up most events."""
RATE_ONE: Final = 1000
"""The rate of an exact clock."""
LEASE_READING: Final = 0.3
"""Share of the worlds with lease reads."""
BOUNDED_RATES: Final = (910, 1000, 1090)
"""The clock rates with lease reads: as far apart as a read lease allows."""
CROWDED: Final = 0.1
"""The share of simulations in which clients have many operations in flight, so that batches are large."""
GAPS_US: Final = ((0, 2000), (0, 10_000), (1000, 50_000), (10_000, 300_000))
CROWDED_GAPS_US: Final = ((0, 0), (0, 200), (0, 2000))
"""Between two operations that a client begins."""
FAULTS: Final = (
    "partition",
    "isolate",
    "isolate_leader",
    "strand_leader",
    "hit_writing_leader",
    "leave_behind",
    "partial_partition",
    "one_way",
    "kill_peer",
    "kill_server",
    "kill_leader",
    "power_cut",
    "power_cut_all",
    "pause_peer",
    "pause_server",
    "pause_servers",
    "pause_holder",
    "pause_client",
    "replace_client",
    "slow_disk",
    "wipe",
    "replace_machine",
    "supersede",
    "report_end_falsely",
    "outrun",
    "strike_snapshot",
    "strike_source",
    "ask_for_snapshot",
)
"""Kinds of faults, each a method of nemesis.py."""
TRAVELS: Final = ("outrun", "outrun", "outrun", "strike_snapshot", "strike_snapshot", "strike_source")
FILE_FAULTS: Final = ("reject_write", "stop_while_opening", "damage", "damage_snapshot", "fill_disk")
"""The faults that need real log files."""
SMALL_DISK_BYTES: Final = 128 * 1024
"""The size of the disks in a world with the fault "fill_disk". At first, another program takes two thirds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The parameters of one simulation. Times are in microseconds unless the name says otherwise."""

    members: int
    learners: int
    places: int
    """The number of slots: the first members, and then empty directories that wait for an invitation."""
    administered: bool
    """Whether membership changes and leadership transfers are requested."""
    admin_every_us: int
    """The mean time between two such requests."""
    admin_every_events: int
    """The same, in events; what comes first counts."""
    strangers: bool
    """Whether a wiped directory gets the genesis at once, and follows without counting, or waits for an invitation."""
    promotion_lag_bytes: int
    compare_every: int
    """Entries between two at which members compare their state hashes."""
    clients: int
    files: bool
    """The product's log files on a faulty file system; otherwise a storage in memory."""
    codec: bool
    """Messages travel as bytes; otherwise as the (frozen) objects."""
    rates: tuple[int, ...]
    """How fast each member's clock runs, in thousandths."""
    network_us: Range
    disk_us: Range
    stall_us: Range
    """A disk that stalls takes this long."""
    stall_probability: float
    inbox_us: Range
    """The delay until the engine learns that the disk or the application has finished."""
    socket_us: Range
    """From a peer to its application and back."""
    work_us: Range
    """What an application takes for a call of its peer, or for a client's."""
    dead_call_ms: Range
    """When the caller of a process that is gone learns it. Ray takes more than a second."""
    held_calls: bool
    """Calls to a process that is gone wait for its successor, as Ray's do; otherwise they fail."""
    segment_bytes_max: int
    config: RaftConfig
    sessions: SessionLimits
    applier: HostLimits
    client: ClientLimits
    keys: int
    operation_gap_us: Range
    operation_timeouts_ms: Range
    in_parallel: int
    """Operations that one client has under way at most."""
    contended: bool
    """Clients also send bursts of commands for the primitives, which a model judges. Never together with `leased`."""
    leased: int
    """The permits of the semaphore for lease_holder.py, or 0 for no leases. With leases, clocks drift 1 % at most."""
    hoarders: tuple[int, ...]
    """Members that take no snapshots by themselves, so that their logs go back further than those of the others."""
    filing_us: Range
    """What the disk takes for a slice of a snapshot."""
    naming_us: Range
    """The time to sync a snapshot and rename it into place."""
    lost_reference: float
    """Probability that the bytes of a slice are not in the object store any more."""
    drop: float
    duplicate: float
    reorder: float
    delay_ms: int
    profiles: tuple[str, ...]
    """Network profiles of MIT's labrpc, such as "unreliable"."""
    fault_every_us: int
    """The mean time between two faults."""
    fault_every_events: int
    """The same, in events; what comes first counts."""
    faults: tuple[str, ...]
    """Kinds of faults, by name; one that is there twice is twice as likely."""
    lease_reads: float = 0.0
    """Share of the gets and scans that are lease reads. Above 0, no clock runs 20 % faster than another."""
    check_every_event: bool = False
    """Whether each engine checks its state's invariants after every event, which is slow, or only now and then."""
    keeper_share: float = 0.65
    """The share of the administrator's actions that do what the keeper would do next, or add a slot."""
    careless_share: float = 0.1
    """The share of the administrator's arbitrary changes that may be invalid."""
    disk_bytes: int | None = None
    """Size of each member's disk, in a world with `files`; None: disks never fill, and are not measured."""

    def durations(self) -> Durations:
        """Returns the delays of links and servers. The world draws those of disks itself."""
        link_ms, socket_ms, step_ms = map(in_ms, (self.network_us, self.socket_us, self.work_us))
        return Durations(
            link_ms=link_ms, client_ms=link_ms, socket_ms=socket_ms, step_ms=step_ms, dead_call_ms=self.dead_call_ms
        )

    def lines(self) -> list[str]:
        """Returns the options as lines of text."""
        return [f"  {field.name} = {getattr(self, field.name)!r}" for field in fields(self)]


def in_ms(range_us: Range) -> RangeMs:
    return range_us[0] / 1000, range_us[1] / 1000


CALM: Final[dict[str, Any]] = {
    **dict.fromkeys(("learners", "leased", "contended", "drop", "duplicate", "reorder", "delay_ms", "in_parallel"), 0),
    **dict.fromkeys(("stall_probability", "lost_reference", "lease_reads"), 0.0),
    **dict.fromkeys(("hoarders", "profiles", "faults"), ()),
    **dict.fromkeys(("network_us", "disk_us", "socket_us", "work_us", "filing_us", "naming_us"), (100, 1000)),
    "members": 3,
    "places": 3,
    "clients": 1,
    "administered": False,
    "rates": (RATE_ONE,) * 3,
    "files": False,
    "disk_bytes": None,
    "codec": True,
    "compare_every": 1024,
    "config": RaftConfig(),
    "sessions": SessionLimits(),
    "applier": HostLimits(),
    "client": ClientLimits(),
}
"""Replaces drawn options: three members with the default settings, no faults, and a client that waits for a test."""


def draw(rng: random.Random) -> Options:
    """Draws the options of one simulation."""
    members = rng.choice(SIZES)
    learners = 1 if members >= 3 and rng.random() < 0.1 else 0
    administered = rng.random() < 0.5
    most = rng.choice((members, members + 1, 3, 5, 7)) if administered else members
    calm = rng.random() < 0.15
    files = rng.random() < 0.12
    network_us = rng.choice(((50, 300), (200, 2000), (100, 20_000)))
    work_us = rng.choice(((10, 100), (10, 100), (100, 20_000), (1000, 300_000)))
    slow = max(network_us[1], work_us[1]) >= SLOW_US
    config = _draw_config(rng, slow=slow)
    sessions = _draw_sessions(rng)
    faults = () if calm else _draw_faults(rng, files=files)
    crowded = rng.random() < CROWDED
    hoarding = rng.choice((0.0, 0.0, 0.3))
    rates = tuple(rng.randint(500, 2000) for _ in range(members)) if rng.random() < 0.3 else (RATE_ONE,) * members
    coordination = rng.random()
    leased = rng.choice((1, 1, 2)) if coordination < 0.15 else 0
    if leased:
        rates = tuple(rng.randint(990, 1010) for _ in range(members))
    lease_reads = rng.choice((0.3, 0.9)) if rng.random() < LEASE_READING else 0.0
    if lease_reads:
        rates = rates if leased else tuple(rng.choice(BOUNDED_RATES) for _ in range(members))
        faults += ("pause_holder", "report_end_falsely") if faults else ()
    return Options(
        members=members,
        learners=learners,
        places=min(SLOTS_MAX, max(members, most)),
        administered=administered,
        admin_every_us=rng.choice((50_000, 300_000, 1_000_000)),
        admin_every_events=rng.choice((5, 15, 40)),
        strangers=not administered or rng.random() < 0.3,
        promotion_lag_bytes=rng.choice((1, 100, 300, 256 * 1024)),
        compare_every=rng.choice((2, 4, 16, 64, 1024)),
        clients=rng.choice((1, 2, 2, 3, 4)),
        files=files,
        codec=rng.random() < 0.12,
        rates=rates,
        network_us=network_us,
        disk_us=rng.choice(((20, 100), (500, 3000), (2000, 30_000))),
        stall_us=(100_000, 1_500_000),
        stall_probability=rng.choice((0.0, 0.0, 0.0, 0.01, 0.05)),
        inbox_us=rng.choice(((0, 0), (0, 0), (0, 5000))),
        socket_us=rng.choice(((20, 100), (20, 100), (50, 20_000))),
        work_us=work_us,
        dead_call_ms=rng.choice(((0, 5), (10, 300), (1300, 1900))),
        held_calls=rng.random() < 0.3,
        segment_bytes_max=rng.choice((300, 1000, 4000, 64 * 1024)),
        config=config,
        sessions=sessions,
        applier=_draw_host_limits(rng),
        client=_draw_client_limits(rng, sessions, slow=slow),
        keys=rng.choice((8, 16, 32) if crowded else (1, 2, 2, 4)),
        operation_gap_us=rng.choice(CROWDED_GAPS_US if crowded else GAPS_US),
        operation_timeouts_ms=rng.choice(((300, 1500), (2000, 6000), (5000, 10_000))),
        in_parallel=rng.choice((8, 20, 40) if crowded else (1, 1, 2, 4)),
        leased=leased,
        contended=coordination > 0.85,
        hoarders=tuple(number for number in range(1, members + 1) if rng.random() < hoarding),
        filing_us=rng.choice(((20, 100), (500, 3000), (2000, 30_000), (20_000, 200_000))),
        naming_us=rng.choice(((20, 100), (500, 3000), (50_000, 2_000_000))),
        lost_reference=rng.choice((0.0, 0.0, 0.05, 0.3)),
        drop=0.0 if calm else rng.choice((0.0, 0.0, 0.0, 0.0, 0.02, 0.02, 0.1, 0.3)),
        duplicate=rng.choice((0.0, 0.0, 0.05, 0.3)),
        reorder=rng.choice((0.0, 0.0, 0.1, 0.5)),
        delay_ms=rng.choice((0, 0, 0, 0, 0, 30, 300)),
        profiles=() if calm else _draw_profiles(rng),
        fault_every_us=rng.choice((100_000, 300_000, 1_000_000, 2_000_000)),
        fault_every_events=members * rng.choice((8, 20, 40)),
        faults=faults,
        lease_reads=lease_reads,
        disk_bytes=SMALL_DISK_BYTES if "fill_disk" in faults else None,
    )


def _draw_profiles(rng: random.Random) -> tuple[str, ...]:
    if rng.random() < 0.85:
        return ()
    return (rng.choice(("unreliable", "long_reordering", "long_delays")),)


def _draw_faults(rng: random.Random, *, files: bool) -> tuple[str, ...]:
    """Some kinds, some of them likelier than others."""
    kinds = FAULTS + FILE_FAULTS if files else FAULTS
    chosen = [kind for kind in kinds if rng.random() < 0.35]
    if rng.random() < 0.5:  # what makes logs differ
        chosen += ["strand_leader", "hit_writing_leader", "hit_writing_leader", "leave_behind"]
    if rng.random() < 0.3:  # what makes snapshots travel, ends in the middle of that, and little else
        chosen = [*rng.sample(chosen, min(2, len(chosen))), *TRAVELS]
    if files and rng.random() < 0.3:
        chosen.append("damage_snapshot")
    if not chosen:
        chosen = [rng.choice(kinds)]
    return tuple(kind for kind in chosen for _ in range(rng.choice((1, 1, 3))))


def _draw_config(rng: random.Random, *, slow: bool) -> RaftConfig:
    heartbeat_ms = rng.choice((150, 150, 300)) if slow else rng.choice((60, 120, 120, 150))
    election_ms = heartbeat_ms * rng.choice((4, 5, 8))
    in_flight = rng.choice((1, 2, 3))
    bytes_max = rng.choice((1, 200, 1000, 1 << 20))
    return RaftConfig(
        heartbeat_interval_ms=heartbeat_ms,
        election_timeout_ms_min=election_ms,
        election_timeout_ms_max=election_ms * rng.choice((3, 4)) // 2,
        check_quorum_ms=election_ms * rng.choice((1, 2, 4)),
        rpc_deadline_ms=rng.choice((300, 1000)) if slow else rng.choice((100, 300, 1000)),
        calls_in_flight_max=in_flight + rng.choice((0, 1, 3)),
        appends_in_flight_max=in_flight,
        append_bytes_max=bytes_max,
        append_entries_max=rng.choice((1, 2, 4, 512)),
        standby_delay_ms=_fork(rng).choice((0, 0, 5, 20, 100)),
        apply_bytes_max=rng.choice((1, 500, 4 << 20)),
        proposal_bytes_max=1 << 20,
        uncommitted_bytes_max=rng.choice((1 << 20, 64 << 20)),
        reads_waiting_max=rng.choice((1, 3, 10_000)),
        log_bytes_max=1 << 30,
        snapshot_log_bytes=_draw_snapshot_log_bytes(rng),
        snapshot_slice_bytes_max=rng.choice((40, 150, 1000, 1 << 20)),
        idle_mark_ms=100,
        application_absent_ms_max=rng.choice((300, 1000, 2000)),
    )


def _fork(rng: random.Random) -> random.Random:
    """Random numbers that leave the other draws of a seed as they are."""
    return random.Random(repr(rng.getstate()))


def _draw_snapshot_log_bytes(rng: random.Random) -> int:
    """An entry has some 100 to 200 bytes, and half of this makes a snapshot: mostly one for every 1 to 50 entries."""
    if rng.random() < 0.7:
        return rng.choice((2, 2, 600, 600, 2000, 5000, 15_000))
    return rng.choice((60_000, 1 << 29))


def _draw_sessions(rng: random.Random) -> SessionLimits:
    if rng.random() < 0.6:
        return SessionLimits()
    return SessionLimits(
        commands_max=rng.choice((4, 8, 64)),
        result_bytes_max=rng.choice((1, 40, 8 << 20)),
        sessions_max=rng.choice((1, 2, 3, 5)),
        idle_ms_max=rng.choice((300, 1500, 10_000, 3_600_000)),
    )


def _draw_host_limits(rng: random.Random) -> HostLimits:
    if rng.random() < 0.6:
        return HostLimits()
    return HostLimits(
        proposal_bytes_max=1 << 20,
        proposal_commands_max=rng.choice((1, 2, 4096)),
        proposals_in_flight_max=rng.choice((1, 2, 4)),
        attempts_waiting_max=rng.choice((2, 8, 1000)),
        attempts_remembered_max=65_536,
        reads_waiting_max=rng.choice((1, 4, 1000)),
    )


def _draw_client_limits(rng: random.Random, sessions: SessionLimits, *, slow: bool) -> ClientLimits:
    tight = rng.random() < 0.4
    # Where a session is dropped before a retry comes, an operation ends only if its first answer comes in time.
    forgetful = sessions.idle_ms_max <= 10_000 or sessions.sessions_max <= 5
    attempts_ms, calls_ms = ((800, 2000), (2000, 4000)) if forgetful else ((100, 400, 800), (500, 2000))
    backoff_ms = rng.choice((50, 100, 200)) if slow else rng.choice((20, 50, 200))
    return ClientLimits(
        commands_max=rng.choice((4, 16)) if tight else 8192,
        window_commands_max=sessions.commands_max,
        attempt_ms=rng.choice(attempts_ms) if slow else rng.choice((30, 100, 400)),
        call_ms=rng.choice(calls_ms) if slow else rng.choice((100, 500, 2000)),
        calls_in_flight_max=rng.choice((1, 2)) if tight else 4,
        batch_count_max=rng.choice((1, 3)) if tight else 1024,
        backoff_ms_min=backoff_ms,
        backoff_ms_max=8 * backoff_ms,
        suspicion_ms=rng.choice((100, 1000)),
        session_idle_ms=max(1, sessions.idle_ms_max // 2) if rng.random() < 0.7 else 1_800_000,
    )
