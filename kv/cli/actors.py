"""The `raft-kv` commands that show and delete the stored state of durable actors."""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

import click

from raft_actors import kv
from raft_actors.exit_codes import No
from raft_actors.kv.cli.keys import WordsQuestion, pickle_option
from raft_actors.kv.cli.options import Common, WordsCommand, command_options, say
from raft_actors.kv.cli.render import document_text, noted


@click.command(cls=WordsCommand)
@command_options
@click.argument("prefix", default="")
def actors(common: Common, prefix: str) -> None:
    """List the durable actors.

    A durable actor is a Ray actor that keeps its attributes in the store (`@kv.durable`). Each row shows an actor's
    key, class and attribute names, whether or not the actor is running. With PREFIX, only actors whose keys start with
    PREFIX are listed.
    """
    with common.store() as store:
        states = kv.list_durable(store, prefix)
    join = " ".join if common.format == "table" else list
    rows = [asdict(state) | {"fields": join(state.fields)} for state in states]
    common.show(rows, ("key", "class_name", "version", "fields"))


@click.command(cls=WordsQuestion)
@command_options
@click.argument("key")
@click.option(
    "--delete",
    "deletes",
    is_flag=True,
    help="Delete the actor's stored state instead of showing it. If the actor is running, it starts over with its "
    "initial values.",
)
@pickle_option
def actor(common: Common, key: str, deletes: bool, allow_pickle: bool) -> None:
    """Show or delete the stored state of a durable actor.

    KEY is the actor's key, as listed by `raft-kv actors`. The command prints the actor's saved attributes.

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
            fields = kv.read_durable(store, key)
        except kv.NotFound:
            raise missing from None
    click.echo(document_text(noted(fields), common.format))


COMMANDS: Final = (actors, actor)
