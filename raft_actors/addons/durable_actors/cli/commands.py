"""The `raft-kv` commands that show, copy and delete the stored state of durable actors, and repair their messages.

In the table of `raft-kv actor`, an object that two attributes share counts for one of them, and a state that is no dict
is one row, `__state__`. Of an entity's unsaved attributes, only the transient ones are shown.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, Final

import click

from raft_actors.addons.durable_actors.collection_keys import PLANS, CollectionPlan, state_prefix
from raft_actors.addons.durable_actors.layout import ENTITIES
from raft_actors.analysis.exit_codes import No
from raft_actors.errors import HeadUnreachable, NotFound, OperationError
from raft_actors.kv.cli.keys import YesNoDataCommand, pickle_option
from raft_actors.kv.cli.options import Common, DataCommand, command_options, say
from raft_actors.kv.cli.render import ago, cell, document_text, rows_text, to_json_types
from raft_actors.network.names import shell_command

if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.admin.listing import DurableState
    from raft_actors.addons.durable_actors.admin.repairing import DurableMessage
    from raft_actors.addons.durable_actors.store import Client

COLUMNS: Final = ("key", "class_name", "version", "status", "restarts", "size", "quota_use", "last_commit")
COLLECTION_COLUMNS: Final = ("live", "sleeping", "overdue", "failing")
MESSAGE_COLUMNS: Final = ("target", "id", "method", "timer", "status", "count", "due", "attempts", "last_error")
TIMER_COLUMNS: Final = ("timer", "method", "status", "due", "attempts")
TIMERS_MAX: Final = 20
HOSTS_S: Final = 3.0
"""Seconds after which the entities of a host that has not answered get the status "unknown"."""


@click.command(cls=DataCommand)
@command_options
@click.argument("prefix", default="")
def actors(common: Common, prefix: str) -> None:
    """List the durable actors.

    A durable actor is a Ray actor that keeps its attributes in the store (`@kv.durable`). Each row shows an actor's
    key and class, whether the actor is running, how often Ray has restarted it, the size of its attributes, how much of
    the store's quota it uses, and its last commit. With PREFIX, only actors whose keys start with PREFIX are listed.

    A collection of entities is one row, which also counts its live and sleeping entities, and its overdue and failing
    messages. The PREFIX .entities/NAME/ lists its entities one by one, each as active or sleeping.
    """
    from raft_actors.addons.durable_actors.admin.listing import list_durable
    from raft_actors.addons.durable_actors.cli.findings import other_release_problems

    with common.store() as store:
        states = list_durable(store, prefix)
        rows = _rows(store, states, _plan_of(store, prefix), common.format)
    common.show(rows, COLUMNS + COLLECTION_COLUMNS * any(state.live is not None for state in states))
    for problem in other_release_problems([state.key for state in states if state.runs_other_release]):
        say(problem)


def _plan_of(store: Client, key: str) -> CollectionPlan | None:
    """Returns the plan of the collection to which a key, or the prefix ".entities/NAME/", belongs, if there is one."""
    is_in_collection = key.startswith(ENTITIES) and key.count("/") > 1
    stored = store.get(PLANS + key.split("/")[1], None) if is_in_collection else None
    return None if stored is None else CollectionPlan.decode(stored)


def _rows(store: Client, states: list[DurableState], plan: CollectionPlan | None, output: str) -> list[dict[str, Any]]:
    """`plan`: that of the states' collection, if they are entities. Only a host knows which of its entities are active,
    because the store hears nothing of a deactivation."""
    from raft_actors.addons.durable_actors.admin.listing import HEAD_SILENCE_S
    from raft_actors.addons.durable_actors.entities.caller.handles import route_to
    from raft_actors.network.actors import head_timeout

    rows = [_row(state, output) for state in states]
    if plan is not None and rows:
        name = states[0].key.split("/")[1]
        with suppress(HeadUnreachable), head_timeout(silence_s=HEAD_SILENCE_S):
            active = route_to(store.group, name).active_ids(plan, HOSTS_S)
            for row in rows:
                entity_id = row["key"].removeprefix(state_prefix(name))
                answers = [active[host] for host in plan.hosts_of(entity_id) if host in active]
                is_active = any(entity_id in ids for ids in answers if ids)
                row["status"] = "active" if is_active else "unknown" if None in answers else "sleeping"
    return rows


def _size_text(size_bytes: int) -> str:
    from rich import filesize  # a help text must not wait for it

    return filesize.decimal(size_bytes)


def _row(state: DurableState, output: str) -> dict[str, Any]:
    when = state.last_commit
    if output != "table":
        return asdict(state) | {"last_commit": when and when.isoformat()}
    sizes = {"size": _size_text(state.size_bytes), "quota_use": _size_text(state.quota_bytes)}
    return asdict(state) | sizes | {"last_commit": when and ago(when.timestamp())}


@click.command(cls=YesNoDataCommand)
@command_options
@click.argument("key")
@click.argument("entity_id", metavar="[ID]", required=False)
@click.option(
    "--delete",
    "deletes",
    is_flag=True,
    help="Delete the actor's stored state instead of showing it. If the actor is running, it starts over with its "
    "initial values.",
)
@click.option("--values", "shows_values", is_flag=True, help="Print only the saved attributes' whole values, as JSON.")
@pickle_option
def actor(
    common: Common, key: str, entity_id: str | None, deletes: bool, shows_values: bool, allow_pickle: bool
) -> None:
    """Show or delete the stored state of a durable actor or entity.

    KEY is the actor's key, as listed by `raft-kv actors`. The command shows the type and size of each saved attribute,
    largest first, then the attributes that are not saved, the timers and other messages, and the warnings that the
    actor has logged. Values may be secrets, so only --values prints them. The command downloads the state, and does not
    call the actor.

    For an entity, KEY is the name or key of its collection, and ID is its id, as in `raft-kv actor chat ann`. Its whole
    key, .entities/chat/ann, works too. The command does not activate the entity. The key of a collection alone shows
    that collection's row.

    Exit code: 0 on success, 1 if there is no such actor, 2 after any other error.
    """
    from raft_actors.addons.durable_actors.admin.inspection import is_collection, read_durable
    from raft_actors.addons.durable_actors.deleting import delete_durable

    if entity_id is not None:
        key = state_prefix(key.removeprefix(ENTITIES).removesuffix("/")) + entity_id
    if is_collection(key) and (deletes or shows_values):
        raise click.UsageError(f"{key!r} is a whole collection. Add the ID of the entity that you mean.")
    missing = No(
        f"Store {common.name!r} has no durable actor or entity {key!r}. Run {shell_command(common.name, 'actors')} to "
        "list them."
    )
    with common.store(allow_pickle=allow_pickle) as store:
        if deletes:
            if not delete_durable(store, key):
                raise missing
            say(f"Deleted the state of durable actor {key!r}.")
            return
        try:
            text = (
                document_text(to_json_types(read_durable(store, key)), common.format)
                if shows_values
                else _description(store, key, common.format)
            )
        except NotFound:
            raise missing from None
    click.echo(text)


def _description(store: Client, key: str, output: str) -> str:
    """Renders the actor's summary, attributes and warnings. Raises `NotFound` if there is no such actor."""
    from raft_actors.addons.durable_actors.admin.inspection import is_collection, read_with_sizes
    from raft_actors.addons.durable_actors.admin.listing import describe_actors, list_durable, listed_actors
    from raft_actors.addons.durable_actors.admin.repairing import list_messages
    from raft_actors.addons.durable_actors.cli.findings import current_warnings
    from raft_actors.addons.durable_actors.store import Encoded

    # A listing is by prefix, so its first row may have a longer key.
    if is_collection(key):
        if not (states := list_durable(store, key := key.removesuffix("/"))) or states[0].key != key:
            raise NotFound(key)
        say(f"Add an id to show one entity. {shell_command(store.group, 'actors', key + '/')} lists the entities.")
        row, columns = _row(states[0], output), COLUMNS + COLLECTION_COLUMNS
        return rows_text([row], output, columns) if output == "table" else document_text(row, output)
    if (listed := next(listed_actors(store, key), None)) is None or listed.key != key:
        raise NotFound(key)
    values, sizes = read_with_sizes(store, key)
    sizes = {name: sizes.get(name, 0) for name in sorted(values, key=lambda name: -sizes.get(name, 0))}
    types = {name: "<pickle>" if isinstance(x, Encoded) else type(x).__name__ for name, x in values.items()}
    plan = _plan_of(store, key)
    reasons = listed.notes.unsaved if plan is None else dict.fromkeys(plan.transient, "listed in transient=")
    unsaved = {name: reason for name, reason in reasons.items() if name not in values}
    warnings = current_warnings(listed.notes).values()
    [summary] = _rows(store, describe_actors(store, [listed]), plan, output)
    stored = list_messages(store, key)
    timers = [{name: row[name] for name in TIMER_COLUMNS} for row in map(_message_row, stored[:TIMERS_MAX])]
    if len(stored) > TIMERS_MAX:
        say(
            f"Of {len(stored):,} messages, the first are shown. {shell_command(store.group, 'messages', key)} lists "
            "all."
        )
    if output != "table":
        details = {"attribute_bytes": sizes, "not_saved": unsaved, "warnings": [each.text for each in warnings]}
        return document_text(summary | {"attribute_types": types, "messages": timers} | details, output)
    rows = [{"attribute": name, "size": _size_text(size), "type": types[name]} for name, size in sizes.items()]
    rows += [{"attribute": name, "size": "not saved", "type": f"({reason})"} for name, reason in unsaved.items()]
    tables = [rows_text([summary], output, COLUMNS), rows_text(rows, output, ("attribute", "size", "type"))]
    tables += [rows_text(timers, output, TIMER_COLUMNS)] if timers else []
    return "\n\n".join([*tables, *(f"Logged {ago(each.time_s)}: {cell(each.text)}" for each in warnings)])


@click.command(cls=YesNoDataCommand)
@command_options
@click.argument("key", required=False)
@click.option("--arguments", "shows_arguments", is_flag=True, help="Also print each message's sender and arguments.")
@click.option(
    "--repeat",
    "repeated_id",
    metavar="ID",
    help="Let this failed message of the target KEY run once more. The changes of its failed run have stayed.",
)
@click.option(
    "--remove", "removed_id", metavar="ID", help="Remove this message of the target KEY, and print its arguments."
)
@pickle_option
def messages(
    common: Common,
    key: str | None,
    shows_arguments: bool,
    repeated_id: str | None,
    removed_id: str | None,
    allow_pickle: bool,
) -> None:
    """List, repeat or remove the messages of kv.send.

    KEY is the key of a durable actor, of an entity or of a collection, such as .entities/NAME. Without KEY, all
    messages are listed. A message is `failed` if its method has raised after a change, and then runs again only with
    --repeat. Any other message is `waiting`. Equal failed messages share a row, whose count a repeat or a removal
    lowers by one. Arguments may be secrets, so only --arguments and --remove print them.

    Exit code: 0 on success, 1 if there is no such message, 2 after any other error.
    """
    from raft_actors.addons.durable_actors.admin.repairing import list_messages, repeat_message

    if (repeated_id, removed_id) != (None, None) and (key is None or None not in (repeated_id, removed_id)):
        raise click.UsageError("Pass the message's target as KEY, and either --repeat or --remove.")
    with common.store(allow_pickle=allow_pickle) as store:
        try:
            if key is not None and repeated_id is not None:
                repeat_message(store, key, repeated_id)
                say(f"The message will run again as soon as {key!r} does.")
                return
            if key is not None and removed_id is not None:
                found, shows_arguments = [_remove_message(store, key, removed_id, allow_pickle=allow_pickle)], True
            else:
                found = list_messages(store, key, with_arguments=shows_arguments)
        except NotFound:
            raise No(
                f"{key!r} has no such message, which may have just taken effect. Run "
                f"{shell_command(common.name, 'messages')} to list each message's target and id."
            ) from None
    common.show([_message_row(each) for each in found], MESSAGE_COLUMNS + ("sender", "arguments") * shows_arguments)


def _remove_message(store: Client, key: str, message_id: str, *, allow_pickle: bool) -> DurableMessage:
    from raft_actors.addons.durable_actors.admin.repairing import list_messages, remove_message
    from raft_actors.addons.durable_actors.store import Encoded

    listed = () if allow_pickle else list_messages(store, key, with_arguments=True)
    if any((x.target, x.id, type(x.arguments)) == (key, message_id, Encoded) for x in listed):
        raise click.UsageError(
            "The message was not removed, because its arguments are a pickle, which could not be printed. Add "
            "--allow-pickle, which runs the pickle's code."
        )
    try:
        removed = remove_message(store, key, message_id)
    except OperationError as failure:
        if "removed" in failure.details:
            say(f"If the message is gone, these were its arguments: {cell(to_json_types(failure.removed.arguments))}")
        raise
    say("Removed this message:")
    return removed


def _message_row(message: DurableMessage) -> dict[str, Any]:
    row = {name: getattr(message, name) for name in message.__dataclass_fields__}
    row["status"] = "failed" if row.pop("is_failed") else "waiting"
    row["due"] = message.due and message.due.strftime("%Y-%m-%dT%H:%M:%SZ")
    if type(arguments := row.pop("arguments")) is tuple:
        arguments = {"args": list(arguments[0]), "kwargs": arguments[1]}
    return row if arguments is None else row | {"arguments": to_json_types(arguments)}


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
    from raft_actors.addons.durable_actors.admin.copying import copy_durable

    with common.store() as store, replace(common, name=from_store or common.name).store() as origin:
        copy_durable(store, source, target, from_store=origin)
    say(f"Copied the state of durable actor {source!r} to {target!r}.")
