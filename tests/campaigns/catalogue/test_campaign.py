"""Tests how the catalogue campaign splits tests into batches, and turns pytest's JUnit report into findings."""

from __future__ import annotations

from tests.campaigns.catalogue.campaign import BATCH, batches, outcome_of

IDS = ("m.py::test_a", "m.py::Group::test_b[x]", "m.py::test_c")
REPORT = """<testsuites><testsuite>
<testcase classname="m" name="test_a"/>
<testcase classname="m.Group" name="test_b[x]"><failure message="assert 1 == 2">a long story</failure></testcase>
{last}
</testsuite></testsuites>"""


def test_a_failed_test_becomes_a_finding_with_a_replay_command() -> None:
    outcome = outcome_of(REPORT.format(last='<testcase classname="m" name="test_c"/>'), IDS)
    assert (outcome.done, dict(outcome.counters)) == (3, {"test_a": 1, "test_b[x]": 1, "test_c": 1})
    (found,) = outcome.findings
    assert (found.rule, found.text, found.replay) == (
        "test_b[x]",
        "a long story",
        "python -m pytest 'm.py::Group::test_b[x]'",
    )


def test_a_missing_test_and_a_teardown_error_are_findings() -> None:
    """The report lists a test twice if its teardown fails. It counts as one run."""
    assert [found.rule for found in outcome_of(REPORT.format(last=""), IDS).findings] == ["test_b[x]", "test_c"]
    twice = (
        '<testcase classname="m" name="test_c"/><testcase classname="m" name="test_c"><error message="e"/></testcase>'
    )
    outcome = outcome_of(REPORT.format(last=twice), IDS)
    assert (outcome.done, [found.text for found in outcome.findings]) == (3, ["a long story", "e"])


def test_batches_stay_within_a_module_and_cover_all_tests() -> None:
    ids = [f"{module}.py::test_{number}" for module in "ab" for number in range(BATCH + 3)]
    found = batches(ids)
    assert [test for batch in found for test in batch] == ids
    assert [len(batch) for batch in found] == [BATCH, 3, BATCH, 3]
