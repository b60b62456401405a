"""The edits that the errors and warnings advise, each as a mixin over Ray's class."""
# mypy: ignore-errors

from __future__ import annotations

import itertools

from ray import tune
from ray.train._internal.session import get_session
from ray.train.v2._internal.data_integration.interfaces import DatasetShardMetadata

from raft_actors import kv

# -- half of a call: mark the method as resumable, and repair the counts in __setstate__ ------------------------------


class Barrier:
    @kv.resumable
    async def broadcast_from_rank_zero(self, *args):
        return await super().broadcast_from_rank_zero(*args)

    def __setstate__(self, state):
        self.__dict__.update(state, _counter=0, _arrived_ranks=set(), _arrived_seq={})


class LongPoll:
    @kv.resumable
    async def listen_for_change(self, keys):
        return await super().listen_for_change(keys)

    def __setstate__(self, state):
        self.__dict__.update(state)
        self.notifier_events.clear()
        self._pending_clients_by_namespace.clear()


class Capacity:
    unfinished = 0

    @kv.resumable
    async def acquire(self):
        self.unfinished += 1
        try:
            return await super().acquire()
        finally:
            self.unfinished -= 1

    def __setstate__(self, state):
        self.__dict__.update(state)
        self._total_acquires -= self.unfinished
        self.unfinished = 0


# -- a generator: keep its position in an attribute, and create it again in __setstate__ ------------------------------


class Pack:
    position = 0

    def next(self):
        self.position += 1
        return super().next()

    def __setstate__(self, state):
        self.__dict__.update(state)
        self.iter = itertools.islice(self._chunk_generator(), self.position, None)


class Iterate:
    position = 0

    def par_iter_init(self, transforms):
        self.transforms = transforms
        super().par_iter_init(transforms)

    def par_iter_next(self):
        self.position += 1
        return super().par_iter_next()

    def __setstate__(self, state):
        self.__dict__.update(state)
        self.par_iter_init(self.transforms)
        self.local_it = itertools.islice(self.local_it, self.position, None)


# -- a method's thread: keep what it needs in attributes, and start it again in __setstate__ --------------------------


class Function:
    def _trainable_func(self, config):
        for step in range(self.iteration, 10):
            tune.report({"score": step**2})

    def __setstate__(self, state):
        self.__dict__.update(state)
        if self.iteration:
            get_session().start()


class Cleaner:
    group = None

    def register_placement_group(self, group):
        self.group = group
        super().register_placement_group(group)

    def _cleanup_placement_group(self, _):
        super()._cleanup_placement_group(self.group)

    def __setstate__(self, state):
        self.__dict__.update(state)
        if self._monitor_thread:
            self.start_monitoring()


# -- what a method has put into a transient attribute: let __setstate__ rebuild it -------------------------------------


class Split:
    def __setstate__(self, state):
        self.__dict__.update(state)
        if self._cur_epoch >= 0:
            self._current_executor = self._base_dataset._create_executor()
            self._output_iterator = self._base_dataset._build_bundle_iterator(self._current_executor)
            rows = self._num_rows_dispatched[0]
            while rows > 0:
                rows -= self._output_iterator.get_next(0).num_rows()


# -- a method's child: let __init__ create it -------------------------------------------------------------------------


class Shards:
    def __init__(self, *args):
        super().__init__(*args)
        for name, dataset in self._datasets.items():
            self._dataset_iterators[name] = self._create_dataset_iterators(DatasetShardMetadata(name, 0), dataset)
            self._coordinator_actors.append(self._dataset_iterators[name][0]._coord_actor)
