"""Carries a group's settings over a restore, which would otherwise lose them.

For example, a group runs with `replace_after_s=60`. It is then restored by a start that does not pass that option, and
must still use 60. The value is stored in the *annotations*, a field of the Raft configuration
(cluster/settings/annotations.py). But a restore drops the old configurations, because they list the old members. So
`with_inheritance` copies the value into the annotations of the new group's first configuration.

The group's *origin* is copied too. It is a text such as "s3://bucket/stores at newest", which only a group that was
created from another store's archive has (cluster/settings/repetition.py).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.reading import OnProgress, PointReader
from raft_actors.archive.survey import Survey
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.settings.repetition import origin_in
from raft_actors.core.entries import Configuration
from raft_actors.errors import ArchiveDamaged
from raft_actors.network.names import shell_command
from raft_actors.storage.restoring import RestoreSource

LOG: Final = logging.getLogger("raft_actors.cluster")


def with_inheritance(
    source: RestoreSource, options: GroupOptions, later: Iterable[Configuration] = ()
) -> RestoreSource:
    """Returns `source`, the state to restore, with the annotations for the new group's first configuration.

    Each setting gets its last value from these configurations, in this order: the one in the source's snapshot (or
    genesis), those in the source's log, and `later`.

    `later` comes from `newest_configurations`, if an older state than the archive's newest is being restored. For
    example, a setting is changed on Tuesday, and Monday's data is then restored. The group keeps Tuesday's setting.
    """
    entries = list(source.entries)  # the source yields them only once, and the restore needs them too
    logged = (entry.payload for entry in entries if isinstance(entry.payload, Configuration))
    settings: dict[str, float] = {}
    for configuration in ((source.snapshot or source.genesis).configuration, *logged, *later):
        settings.update(Annotations.decode(configuration.annotations).settings)
    if options.archive is None:  # the keeper recovers only a group that has an archive
        settings.pop("recover_after_s", None)
    # Keep an old value if this start passes none (None) or the same one. If the old value is 60 and the start passes
    # 90, store neither. The keeper then finds the setting missing, and commits 90 as a log entry. A log entry is
    # uploaded to the archive, whereas the first configuration gets there only with a new snapshot.
    kept = {name: value for name, value in settings.items() if getattr(options, name) in (None, value)}
    annotations = Annotations(settings=kept, origin=origin_in(source.genesis.configuration))
    return source._replace(entries=entries, annotations=annotations.as_change().annotations)


async def newest_configurations(bucket: Bucket, found: Survey, on_progress: OnProgress) -> list[Configuration]:
    """Returns the configurations in the archive's latest snapshot and in the log after it, the oldest first.

    `found` is the analysed listing of the bucket. At a damaged object, the function logs a warning and returns what it
    has read so far. It must not fail there, because the damage may be why the user restores an older state.

    Raises `BucketError`.
    """
    configurations: list[Configuration] = []
    if (point := found.best()) is not None:
        reader = PointReader(bucket, found, point, on_progress)
        try:
            configurations.append((await reader.header()).meta.configuration)
            async for entries in reader.entries():
                configurations += [entry.payload for entry in entries if isinstance(entry.payload, Configuration)]
        except ArchiveDamaged as damage:
            LOG.warning(
                "%s in %s is damaged, so the latest change of replace_after_s or recover_after_s may be lost: "
                f"{shell_command(None, 'status')} shows the values in force",
                *(damage.details["name"], found.uri),
            )
    return configurations
