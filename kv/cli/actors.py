"""The `raft-kv` commands that show, copy and delete the stored state of durable actors."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any, Final

import click

from raft_actors import kv
from raft_actors.analysis.exit_codes import No
from raft_actors.kv.cli.actor_findings import current_warnings, other_release_problems
from raft_actors.kv.cli.keys import YesNoDataCommand, pickle_option
from raft_actors.kv.cli.options import Common, DataCommand, command_options, say
from raft_actors.kv.cli.render import ago, cell, document_text, rows_text, size_text, to_json_types
from raft_actors.kv.durable_actors.inspection import read_with_sizes
from raft_actors.kv.durable_actors.listing import describe_actors, listed_actors

COLUMNS: Final = ("key", "class_name", "version", "status", "restarts", "size", "quota_use", "last_commit")
COLLECTION_COLUMNS: Final = ("live", "sleeping", "overdue", "failing")


@click.command(cls=DataCommand)
@command_options
@click.argument("prefix", default="")
def actors(common: Common, prefix: str) -> None:
    """List the durable actors.

    A durable actor is a Ray actor that keeps its attributes in the store (`@kv.durable`). Each row shows an actor's
    key and class, whether the actor is running, how often Ray has restarted it, the size of its attributes, how much of
    the store's quota it uses, and its last commit. With PREFIX, only actors whose keys start with PREFIX are listed.

    A collection of entities is one row, which also counts its live and sleeping entities, and its overdue and failing
    messages. The PREFIX .entities/NAME/ lists its entities one by one.
    """
    with common.store() as store:
        states = kv.list_durable(store, prefix)
    has_collections = any(state.live is not None for state in states)
    common.show([_row(state, common.format) for state in states], COLUMNS + COLLECTION_COLUMNS * has_collections)
    for problem in other_release_problems([state.key for state in states if state.runs_other_release]):
        say(problem)


def _row(state: kv.types.DurableState, output: str) -> dict[str, Any]:
    when = state.last_commit
    if output != "table":
        return asdict(state) | {"last_commit": when and when.isoformat()}
    sizes = {"size": size_text(state.size_bytes), "quota_use": size_text(state.quota_bytes)}
    return asdict(state) | sizes | {"last_commit": when and ago(when.timestamp())}


@click.command(cls=YesNoDataCommand)
@command_options
@click.argument("key")
@click.option(
    "--delete",
    "deletes",
    is_flag=True,
    help="Delete the actor's stored state instead of showing it. If the actor is running, it starts over with its "
    "initial values.",
)
@click.option("--values", "shows_values", is_flag=True, help="Print only the saved attributes' whole values, as JSON.")
@pickle_option
def actor(common: Common, key: str, deletes: bool, shows_values: bool, allow_pickle: bool) -> None:
    """Show or delete the stored state of a durable actor.

    KEY is the actor's key, as listed by `raft-kv actors`. The command shows the type and size of each saved attribute,
    largest first, then the attributes that are not saved, and the warnings that the actor has logged. Values may be
    secrets, so only --values prints them. The command downloads the state, and does not call the actor.

    Exit code: 0 on success, 1 if there is no such actor, 2 after any other error.
    """
    missing = No(
        f"Store {common.name!r} has no durable actor {key!r}. Run `raft-kv actors` to list its durable actors."
    )
    with common.store(allow_pickle=allow_pickle) as store:
        if deletes:
            if not kv.delete_durable(store, key):
                raise missing
            say(f"Deleted the state of durable actor {key!r}.")
            return
        try:
            text = (
                document_text(to_json_types(kv.read_durable(store, key)), common.format)
                if shows_values
                else _description(store, key, common.format)
            )
        except kv.errors.NotFound:
            raise missing from None
    click.echo(text)


def _description(store: kv.Client, key: str, output: str) -> str:
    """Renders the actor's summary, attributes and warnings. Raises `NotFound` if there is no such actor."""
    # The listing is by prefix, so its first actor may have a longer key.
    if (listed := next(listed_actors(store, key), None)) is None or listed.key != key:
        raise kv.errors.NotFound(key)
    values, sizes = read_with_sizes(store, key)
    sizes = {name: sizes.get(name, 0) for name in sorted(values, key=lambda name: -sizes.get(name, 0))}
    types = {name: "<pickle>" if isinstance(x, kv.types.Encoded) else type(x).__name__ for name, x in values.items()}
    unsaved = {name: reason for name, reason in listed.notes.unsaved.items() if name not in values}
    warnings = current_warnings(listed.notes).values()
    summary = _row(describe_actors(store, [listed])[0], output)
    if output != "table":
        details = {"attribute_bytes": sizes, "not_saved": unsaved, "warnings": [each.text for each in warnings]}
        return document_text(summary | {"attribute_types": types} | details, output)
    rows = [{"attribute": name, "size": size_text(size), "type": types[name]} for name, size in sizes.items()]
    rows += [{"attribute": name, "size": "not saved", "type": f"({reason})"} for name, reason in unsaved.items()]
    tables = rows_text([summary], output, COLUMNS), rows_text(rows, output, ("attribute", "size", "type"))
    return "\n\n".join([*tables, *(f"Logged {ago(each.time_s)}: {cell(each.text)}" for each in warnings)])


@click.command("copy-actor", cls=DataCommand)
@command_options
@click.argument("source")
@click.argument("target")
@click.option("--from-store", metavar="NAME", help="Read SOURCE from this store, such as one restored from an archive.")
def copy_actor(common: Common, source: str, target: str, from_store: str | None) -> None:
    """Copy the stored state of a durable actor to another key, or from another store.

    SOURCE and TARGET are keys, as listed by `raft-kv actors`. The copy includes the remembered calls, and replaces the
    state of TARGET, all or nothing. Both actors may be running, unless SOURCE has a lower version than TARGET.
    """
    with common.store() as store, replace(common, name=from_store or common.name).store() as origin:
        kv.admin.copy_durable(store, source, target, from_store=origin)
    say(f"Copied the state of durable actor {source!r} to {target!r}.")


COMMANDS: Final = (actors, actor, copy_actor)
