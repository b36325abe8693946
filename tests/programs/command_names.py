"""Prints each subcommand, option and choice of a click group as a JSON list: ``command_names.py MODULE:GROUP``."""

import json
import pkgutil
import sys

import click


def names(command, path):
    yield path
    for parameter in command.params:
        if isinstance(parameter, click.Option) and not parameter.hidden:
            for spelling in [*parameter.opts, *parameter.secondary_opts]:
                yield [*path, spelling]
                yield from ([*path, spelling, choice] for choice in getattr(parameter.type, "choices", ()))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from names(command.get_command(context, name), [*path, name])


for each in names(pkgutil.resolve_name(sys.argv[1]), []):
    print(json.dumps(each))
