"""Changes `retain_s`, `retain_bytes_max` and `upload_every_s` of a running group.

These settings control the group's *archive*, the bucket to which its leader uploads the log. They change when `start`
is called with new values for a group that is already running.

The caller commits the change to the log. The leader writes it to the archive, checks that no other cluster has taken
the archive over, and then reports the new settings. The caller waits for that report, so every later start inherits a
change that has returned.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raft_actors.cluster.caller.leader import GroupLeader
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.members.actors import ask_membership, peers_of, peers_were_made_with
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.config import ArchiveSettings
from raft_actors.core.events import ChangeRequested
from raft_actors.errors import StartTimeout, Superseded
from raft_actors.network.actors import ask
from raft_actors.network.names import peer_name, shell_command
from raft_actors.peer.membership import Membership

ASK_TIMEOUT_S: Final = 5.0
POLL_S: Final = 0.05


def change_archive_settings(group: str, given: Mapping[str, Any], deadline: Deadline) -> None:
    """Returns once the `given` values are in force. Raises `StartTimeout`, `Superseded`.

    The loop compares four versions of the settings:

        in_force    what the archive has confirmed
        latest      what the log has committed; the archive may not have confirmed it yet
        wanted      `latest` with the given values
        requested   what this call has last asked the leader for; None before its first request
    """
    requested: ArchiveSettings | None = None
    for _ in deadline.polls(POLL_S):
        view, row = _ask_leader(group)
        if view is not None and (fields := row.get("archive_settings")):
            in_force = ArchiveSettings.from_fields(fields)
            latest = in_force.updated_by(ArchiveSettings.from_annotations(view.annotations))
            wanted = latest.changed(given)
            # `requested` in force is a success too, even if another caller has committed other values since.
            if in_force in (wanted, requested):
                return
            # A repeated request waits for another caller's change, so that two callers do not keep undoing each other.
            may_request = requested is None or latest == in_force
            if wanted != latest and may_request:
                requested = wanted
                _request(group, view, requested)
        elif view is not None and row.get("archive_error") and _repeats_the_start(group, view, given):
            return
    raise StartTimeout(
        f"store {group!r} runs, but its archive has not confirmed {' and '.join(given)} in time "
        f"({row.get('archive_error') or 'no leader has reported the values'}); a change may still take "
        f"effect: check {shell_command(group, 'status')}, and repeat the call"
    )


def _ask_leader(group: str) -> tuple[Membership | None, Mapping[str, Any]]:
    """Returns the committed configuration, if a majority confirms one, and the leader's status from after that."""
    view = ask_membership(peers_of(group))
    if view is None or not view.committed:
        return None, {}
    row = ask(peer_name(group, view.leader), "status", timeout_s=ASK_TIMEOUT_S) or {}
    if row.get("superseded"):
        raise Superseded(row["superseded"])
    return view, row


def _request(group: str, view: Membership, settings: ArchiveSettings) -> None:
    """Asks the leader to commit these settings. The leader rejects the request if the configuration has changed since
    `view`. The next view shows the outcome."""
    change = replace(Annotations.decode(view.annotations), archive=settings).as_change()
    GroupLeader(group).ask(view, partial(ChangeRequested, made_for=view.index, change=change))


def _repeats_the_start(group: str, view: Membership, given: Mapping[str, Any]) -> bool:
    """Whether the group was started with these values, and its log shows that no call has changed a setting since.

    Such a call needs no confirmation, so it succeeds while the bucket is failing.
    """
    made_with = peers_were_made_with(group, ASK_TIMEOUT_S)
    if made_with is None or (start := made_with.archive) is None or start.recovers:
        return False
    change = ArchiveSettings.from_annotations(view.annotations)
    is_unchanged = change is None or change.given_by != start.start_id
    return is_unchanged and all(getattr(start, name) == value for name, value in given.items())
