"""Says what a person can do about voters that cannot run on their data. `start`, `status` and `doctor` repeat this.

For example, the node of member 2 has died. While members 0 and 1 run, they can commit a replacement. Once member 1 is
lost too, nothing can be committed, and only a recovery helps. So a member's own error says only what is wrong with that
member, and the command comes from here.

Here a voter is *lost* if it has no usable peer, has failed permanently, or runs on another directory than the
configuration names. If any voter is lost or reports a bad disk, the first row that applies gives the advice:

    situation                                    advice
    a majority runs, but not on working disks    check those disks
    a majority of the voters runs                `member replace`, unless the keeper will do that by itself
    a state machine has stopped a voter          keep the data, shut down, and start with other code
    the other voters would be a majority         first find out why some of them do not run
    no majority; the group has an archive        bring the data back, or `recover --from-archive`
    no majority; at least one voter is not lost  bring the data back, or `recover --from` such a voter
    all voters are lost                          bring the data back, or shut down and restore a backup

docs/operations/troubleshooting.md#member-states has the usual errors of a member. The rarer ones have these cures,
where *restart* is `raft-kv restart-member`, and *replace* is `raft-kv member replace`:

- "exists on several machines": Move the outdated copy away. If you cannot tell which it is, replace.
- "a newer one may be on a node that does not answer": After 30 s, the member opens the directory that was found. If
  that may be an old copy, move it away first.
- "is an old copy": Bring the member's own disk back, or replace.
- "ran before, but its data directory is on no live node": Bring the disks back. If all are lost, shut down, and restore
  a backup or start empty.
- "IDENTITY" is missing or damaged: Restore that file, or replace.
- "belongs to member M": Give each member its own directory back.
- "is outdated": The directory was moved while in use. Replace.
- "has format N": Install the newer version that wrote it.
- "commands were accepted by version V": Another version of your class wrote log entries. Replace. Without a majority,
  see the manual's page on state machines.
- "no space to write lost data again": Free some space. Do not restart until then, because the member rewrites the lost
  data from memory.
- `snapshot_error`: Check the disk, or your `snapshot` method. The previous snapshot is intact, and the member retries
  at least once a minute.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from raft_actors.cluster import phases
from raft_actors.cluster.keeper import bad_disks
from raft_actors.cluster.keeper.state import Answers, KeeperState
from raft_actors.cluster.members.placement import members_named
from raft_actors.cluster.settings.annotations import REPAIRS_STOPPED, Annotations, DiskRepairs
from raft_actors.core.configuration import majority
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.network.names import shell_command
from raft_actors.peer.status import PeerState
from raft_actors.protocol.application_messages import MACHINE_STOPPED


def advise(state: KeeperState, answers: Answers) -> str | None:
    """Returns the advice at the end of a check, when the keeper has created every member whose data it has found."""
    if state.phase in (phases.AWAITING_NODES, phases.RECOVERING):
        return None  # lost_majority.py says what happens next
    if state.configuration is None:  # for example, the keeper has restarted after all members were lost
        # Some members wait for a dead node, and every remaining peer has an empty directory.
        has_no_data = state.actors.displaced and state.actors.peers <= answers.empty
        is_lost = state.is_start_recorded and has_no_data
        return _without_majority(state, answers, sorted(state.actors.members), ()) if is_lost else None
    voters = [member.member_id for member in state.configuration.voters()]
    unusable = {
        *state.health.stopped,
        *(member.member_id for member in state.configured_members if answers.is_stray(member)),
    }
    lost = [each for each in voters if each in unusable or each not in state.actors.peers]
    others = [each for each in voters if each not in lost]
    bad = {
        member.member_id: member.directory_id
        for member in state.configuration.voters()
        if bad_disks.fault_of(answers.descriptions.get(member.member_id), member.directory_id)
    }
    if not lost and not bad:
        return None
    if answers.does_majority_run(state.configuration):
        if bad and len(set(others) - bad.keys()) < majority(len(voters)):
            return f"no member can be replaced until a majority works: check the disks of {members_named(list(bad))}"
        repairs = Annotations.decode(state.configuration.annotations).disk_repairs
        return "; ".join(
            _disk_repair(state, answers, each, bad[each], repairs)
            if each in bad
            else _replacement(state, answers, each)
            for each in sorted({*lost, *bad})
        )
    errors = {each: found["error"] or "" for each in lost if (found := answers.descriptions.get(each))}
    if halted := [each for each, error in errors.items() if MACHINE_STOPPED in error]:
        return machine_stopped_advice(state.options.group, halted)
    if len(others) >= majority(len(voters)):
        return f"no member can be replaced until a majority runs: check {members_named(others)} first"
    return _without_majority(state, answers, lost, others)


def machine_stopped_advice(group: str, members: Sequence[int]) -> str:
    """Returns the advice for members whose state machine has raised, or has refused the data of another version."""
    named = members_named(sorted(map(MemberId, members)))
    return (
        f"keep the data of {named}, because only the state machine has stopped: run "
        f"{shell_command(group, 'shutdown --no-flush')}, and start the store with a class that can continue from there"
    )


def _replacement(state: KeeperState, answers: Answers, member_id: MemberId) -> str:
    """Returns the advice for one lost voter, while a majority runs."""
    options = state.options
    command = shell_command(options.group, "member replace", member_id)
    if options.replace_after_s is None:  # the default: the keeper replaces only a member whose node is dead
        is_automatic = options.placement is None and member_id in state.gone(answers)
    else:
        is_automatic = options.replace_after_s < math.inf  # infinity means never
    if is_automatic:
        return (
            f"the keeper replaces member {member_id} by itself once a machine is free; to replace the member now, if "
            f"necessary on another member's machine, run {command}"
        )
    return f"if the data of member {member_id} is lost or damaged, run {command}"


def _disk_repair(
    state: KeeperState, answers: Answers, member_id: MemberId, directory_id: DirectoryId, repairs: DiskRepairs
) -> str:
    """Returns the advice for one voter that reports a bad disk, while a majority works."""
    options, description = state.options, answers.descriptions[member_id]
    command = shell_command(options.group, "member replace", member_id)
    if any(move.source == member_id for move in (state.configuration.moves if state.configuration else ())):
        return (
            f"the keeper is moving member {member_id} to another machine: see its progress with "
            f"{shell_command(options.group, 'member list')}"
        )
    if bad_disks.may_repair(options, repairs, directory_id):
        return (
            f"the keeper replaces member {member_id} by itself if the fault of its disk lasts, once the leader has "
            f"written a new snapshot and a node can take the member; to replace the member now, run {command}"
        )
    is_silent = (
        not description or description["state"] != PeerState.RUNNING.value or description["disk_fault"] == "stuck"
    )
    if is_silent and options.replace_after_s not in (None, math.inf):  # the member is replaced for its silence
        return _replacement(state, answers, member_id)
    if repairs.are_used_up:
        return f"{REPAIRS_STOPPED} {command}"
    return f"if the disk of member {member_id} does not recover, or its data is damaged, run {command}"


def _without_majority(
    state: KeeperState, answers: Answers, lost: Sequence[MemberId], others: Sequence[MemberId]
) -> str:
    """Returns the advice in the table's last three rows. `others` are the voters that are not lost."""
    group = state.options.group
    if state.options.archive is not None:
        nodes = "" if state.options.placement is None else "add the nodes that the placement names, and "
        cure = f"{nodes}run {shell_command(group, 'recover --from-archive')}, which loses the unflushed writes"
    elif others:
        # Prefer a voter that has answered. The command compares the survivors' logs before it asks for confirmation.
        survivor = min(others, key=lambda each: answers.descriptions.get(each) is None)
        command = shell_command(group, "recover --from", survivor, "--force-new-cluster")
        cure = f"run {command}, which loses the writes that member {survivor} lacks"
    else:
        damaged = ", move the damaged directories away" if state.health.stopped else ""
        shutdown = f"{shell_command(group, 'shutdown')} (it stops the store even if it reports the loss as an error)"
        cure = f"run {shutdown}{damaged}, and then restore a backup or start an empty store"
    return (
        f"the store has no majority without {members_named(lost)}, so no member can be replaced: bring the missing "
        f"data back, or, if that data is lost permanently, {cure}"
    )
