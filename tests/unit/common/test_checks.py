"""What `checked` accepts and converts. tests/repository/test_arguments.py shows that every public call has it."""

from __future__ import annotations

import asyncio
import math
import pickle
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv
from raft_actors.kv.cli.main import cli


@kv.durable
class Account:
    def __init__(self, owner: str) -> None:
        self.balance = 0

    def credit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


class TestNothingHappens:
    def test_the_string_false_stops_and_deletes_no_store(self, kv_store: kv.Client) -> None:
        with pytest.raises(kv.ConfigError, match="delete_data=<str> must be True or False"):
            kv.shutdown("default", delete_data="false")

    def test_the_string_false_opens_no_pickle(self, kv_store: kv.Client) -> None:
        with pytest.raises(kv.ConfigError, match="allow_pickle"):
            kv.connect(allow_pickle="false")
        with pytest.raises(kv.ConfigError, match="allow_pickle"):
            kv.decode(kv_store.encode(Fraction(1, 2)), "false")

    def test_a_map_with_a_wrong_callback_applies_no_row(self, kv_store: kv.Client) -> None:
        accounts = kv.entities(Account, "accounts")
        with pytest.raises(kv.ConfigError, match="on_progress=True must be a function"):
            accounts.map("credit", ["ann"], [5], on_progress=True)
        with pytest.raises(kv.ConfigError, match="on_progress=True must be a function"):
            asyncio.run(accounts.aio.map("credit", ["ann"], [5], on_progress=True))
        assert accounts.map("credit", ["ann"], [0]) == [0]

    def test_no_form_of_a_put_writes(self, kv_store: kv.Client) -> None:
        for put in (
            kv_store.put,
            kv_store.submit_put,
            lambda *args, **options: asyncio.run(kv_store.aio.put(*args, **options)),
        ):
            with pytest.raises(kv.InvalidArgument, match="ttl_s=nan"):
                put("a", 1, ttl_s=math.nan)
        assert "a" not in kv_store

    def test_a_quantile_above_1_is_rejected(self) -> None:
        ops = analysis.frame_from_rows("ops", [])
        with pytest.raises(kv.ConfigError, match=r"quantiles\[0\]=2 must be a number from 0 to 1"):
            analysis.compare(ops, ops, quantiles=[2])

    def test_a_rate_of_nan_is_a_usage_error(self) -> None:
        result = CliRunner().invoke(cli, ["bench", "--rate", "nan", "--address", "127.0.0.1:1", "--timeout", "0.1"])
        assert (result.exit_code, "give rates above 0" in result.output) == (2, True)

    def test_the_error_does_not_repeat_a_misplaced_value(self, kv_store: kv.Client) -> None:
        with pytest.raises(kv.ConfigError) as rejection:
            kv_store.queue("jobs").put("first", "hunter2")
        assert "hunter2" not in str(rejection.value)


class TestValidArguments:
    @pytest.mark.parametrize("given", [True, False, 1, 0, np.True_, np.False_, np.int64(1)], ids=repr)
    def test_a_flag_arrives_as_a_bool(self, given: Any) -> None:
        assert kv.ArchiveConfig(take_over=given).take_over is bool(given)

    @pytest.mark.parametrize("given", [None, np.array([True]), np.float64(1)], ids=repr)
    def test_nothing_else_is_a_flag(self, given: Any) -> None:
        with pytest.raises(kv.ConfigError, match="take_over"):
            kv.ArchiveConfig(take_over=given)

    def test_numpys_numbers_arrive_as_pythons_but_its_time_spans_do_not(self) -> None:
        config = kv.ArchiveConfig(retain_s=np.int64(60), upload_every_s=np.float32(0.5))
        assert (repr(config.retain_s), repr(config.upload_every_s)) == ("60", "0.5")
        with pytest.raises(kv.ConfigError, match="retain_s"):
            kv.ArchiveConfig(retain_s=np.timedelta64(60, "ns"))

    def test_what_a_signature_names_stays_valid(self) -> None:
        kv.durable(across_jobs=None, migrate=None, key="ledger", timeout_s=None)

    def test_a_wait_takes_0_and_no_limit(self, kv_store: kv.Client) -> None:
        jobs, limiter = kv_store.queue("jobs"), kv_store.rate_limiter("calls", per_s=100)
        kv_store.put("a", 1)
        for timeout_s in (0, None, math.inf, 86_400):
            jobs.put(1, timeout=timeout_s)
            jobs.put(2, True, timeout_s)
            assert jobs.get(timeout=timeout_s) == 1
            jobs.claim(timeout_s=timeout_s).ack()
            jobs.join(timeout_s=timeout_s)
            limiter.take(timeout_s=timeout_s)
            assert kv_store.wait_for("a", timeout_s=timeout_s) == 1
            kv_store.lock("a", timeout_s=timeout_s).acquire().release()
            kv_store.semaphore("b").acquire(timeout_s=timeout_s).release()
            assert kv_store.barrier("c", parties=1).wait(timeout_s) == 0
        kv_store.lock("a").acquire(timeout=-1).release()

    def test_a_client_that_an_earlier_release_pickled_with_wrong_options_loads(self, kv_store: kv.Client) -> None:
        rebuild, (name, options, records) = kv_store.__reduce__()
        old = rebuild(name, options | {"allow_pickle": None, "timeout_s": 0}, records)
        assert pickle.loads(pickle.dumps(old)).put("a", 1, timeout_s=5) > 0
