"""What a restored group inherits besides its data: its changeable settings and its origin.

The changeable settings are those such as `replace_after_s`. The *origin* says from which other store and restore point
the group was first created, if any (cluster/repetition.py).

Both are stored as annotations of the group's Raft configuration (cluster/annotations.py). A restore drops the old
configurations, because they name the old members. So these functions collect the values for the new group's first
configuration.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.reading import OnProgress, PointReader
from raft_actors.archive.survey import Survey
from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.options import GroupOptions
from raft_actors.cluster.repetition import origin_in
from raft_actors.core.entries import Configuration
from raft_actors.errors import ArchiveDamaged
from raft_actors.storage.restoring import RestoreSource

LOG: Final = logging.getLogger("raft_actors.cluster")


def with_inheritance(
    source: RestoreSource, options: GroupOptions, later: Iterable[Configuration] = ()
) -> RestoreSource:
    """Returns the source with the new group's annotations. The settings in the `later` configurations take precedence.

    `later` holds the configurations of the archive's newest state, if an older state is being restored. So going back
    in the data does not undo a change of the settings.

    A setting for which `options` has another value is left out. The keeper then commits that value as a log entry,
    which reaches the archive even if the new generation continues an old snapshot.
    """
    entries = list(source.entries)
    logged = (entry.payload for entry in entries if isinstance(entry.payload, Configuration))
    settings: dict[str, float] = {}
    for configuration in ((source.snapshot or source.genesis).configuration, *logged, *later):
        settings.update(Annotations.decode(configuration.annotations).settings)
    if options.archive is None:
        settings.pop("recover_after_s", None)
    kept = {name: value for name, value in settings.items() if getattr(options, name) in (None, value)}
    annotations = Annotations(settings=kept, origin=origin_in(source.genesis.configuration))
    return source._replace(entries=entries, annotations=annotations.as_change().annotations)


async def newest_configurations(bucket: Bucket, found: Survey, on_progress: OnProgress) -> list[Configuration]:
    """Returns the configurations in the archive's latest restore point, the oldest first. Raises `BucketError`."""
    configurations: list[Configuration] = []
    if (point := found.best()) is not None:
        reader = PointReader(bucket, found, point, on_progress)
        try:
            configurations.append((await reader.header()).meta.configuration)
            async for entries in reader.entries():
                configurations += [entry.payload for entry in entries if isinstance(entry.payload, Configuration)]
        except ArchiveDamaged as damage:  # which may be the very reason for restoring an older state
            LOG.warning(
                "%s in %s is damaged, so the latest change of replace_after_s or recover_after_s may be lost: "
                "`raft-kv status` shows the values in force",
                *(damage.details["name"], found.uri),
            )
    return configurations
