"""An Optuna journal backend on a store, so that Ray tasks can share a study without a database.

Requires the `optuna` extra.

Example:
    storage = optuna.storages.JournalStorage(JournalBackend(kv.connect("jobs")))
    study = optuna.create_study(study_name="search", storage=storage, load_if_exists=True)
"""

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports
from raft_actors.errors import ConfigError as ConfigError
from raft_actors.errors import IncompatibleVersion as IncompatibleVersion
from raft_actors.errors import OperationError as OperationError
from raft_actors.kv.errors import HistoryGone as HistoryGone

if TYPE_CHECKING:
    from raft_actors.addons.optuna.journal import JournalBackend as JournalBackend
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
