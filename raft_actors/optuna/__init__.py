"""An Optuna journal backend on a store, so that Ray tasks can share a study without a database.

Requires the `optuna` extra.

Example:
    storage = optuna.storages.JournalStorage(JournalBackend(kv.connect("jobs")))
    study = optuna.create_study(study_name="search", storage=storage, load_if_exists=True)
"""

from raft_actors.addons.optuna.journal import JournalBackend
from raft_actors.errors import ConfigError, IncompatibleVersion, OperationError
from raft_actors.kv.errors import HistoryGone

__all__ = ["ConfigError", "HistoryGone", "IncompatibleVersion", "JournalBackend", "OperationError"]
