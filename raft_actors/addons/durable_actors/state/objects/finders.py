"""Decides which class or function a name in a stored pickle loads as.

A pickle names each class and function by its module and name, and an unpickler normally imports that name. A
`Finder` may return something else, or raise. For example, with `allow_pickle=False`, `find_only_tables` rejects
a pickle that names `shop.Order`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from raft_actors.addons.durable_actors.state.objects import pandas_blocks
from raft_actors.addons.durable_actors.state.objects.overlaps import owner_of
from raft_actors.addons.durable_actors.state.objects.views import load_as_owner
from raft_actors.addons.durable_actors.store import Client, Finder, PickleForbidden, unpickle_client
from raft_actors.addons.durable_actors.stored_names import load_list, load_table, note_old_handle


def find_adapted(
    find: Finder | None, tracker_lists: pandas_blocks.TrackerLists, module: str, name: str, import_: Any
) -> Any:
    """Resolves a module and a name in a pickle, as a `Finder`. Wraps the constructors of NumPy and pandas, so
    that loaded arrays own their memory (views.py), and frames know what they share (pandas_blocks.py). The caller's
    `find`, if there is one, decides first whether the name is imported at all.

    pickling.py binds the first two arguments for each load. `tracker_lists` collects which of that load's pandas
    columns share an array, so that pandas still copies the array before a write. `import_(module, name)` is the
    ordinary import."""
    if find is not None:
        # `find` gets the rest of this function as its import, so whatever `find` imports is adapted too.
        return find(module, name, partial(find_adapted, None, tracker_lists, import_=import_))
    if name == unpickle_client.__name__ and module == unpickle_client.__module__:
        return _load_old_client
    if module.startswith("pandas.") and name in pandas_blocks.HOLDER_MAKERS:  # these create blocks and indexes
        return pandas_blocks.guessing_trackers(import_(module, name), tracker_lists, owner_of)
    if module.startswith("numpy.") and name == "_frombuffer":
        return partial(load_as_owner, import_(module, name))
    return import_(module, name)


def _load_old_client(*pickled: Any) -> Client:
    """Loads a client in the form of releases up to 2.1, which always saved the store's name (store_handles.py)."""
    client = unpickle_client(*pickled)
    note_old_handle(client)  # tells the load in progress that the state has such a client
    return client


def find_only_tables(module: str, name: str, _: object) -> Any:
    """A `Finder` under which a pickle imports nothing, and calls nothing but `load_table`, `load_list` and `list`.

    The first two functions rebuild a `kv.Table` and a `kv.List`."""
    by_name = {(function.__module__, function.__name__): function for function in (load_table, load_list, list)}
    permitted: Any = by_name.get((module, name))
    if permitted is None:
        raise PickleForbidden(
            f"the stored value names {module}.{name}, and opening it would run its writer's code: if you trust the "
            "writer, use allow_pickle=True"
        )
    if permitted is list:
        return list
    # A pickle can set attributes on whatever it is given, so it gets a throwaway lambda instead of the real function.
    return lambda *given: permitted(*given)  # noqa: PLW0108 - see above
