"""Runs blockctl for the modules of this collection."""

import json
import os

PROGRAM = "/usr/bin/blockctl"


class BlockctlError(Exception):
    """blockctl failed. The text is its error message."""


def is_installed():
    return os.path.exists(PROGRAM)


def is_member():
    """Returns whether this host's metad has a certificate of a cluster."""
    return os.path.exists("/var/lib/metad/credential.pem")


def try_run(module, args, stdin=None):
    """Returns the JSON output of a command, or raises BlockctlError."""
    status, output, error = module.run_command(
        [PROGRAM, "--format", "json"] + args, data=stdin, expand_user_and_vars=False
    )
    if status == 0:
        return json.loads(output)
    raise BlockctlError("`blockctl %s` failed: %s" % (" ".join(args), describe(error) or output.strip()))


def describe(error):
    """Returns the text of the JSON error with which a command's standard error ends."""
    try:
        fields = json.loads(error[error.index("{"):])
    except ValueError:
        return error.strip()
    return "; ".join(fields[key] for key in ("code", "message", "cause", "remedy") if fields.get(key))


def run(module, args, stdin=None):
    """Returns the JSON output of a command, or ends the module with its error."""
    try:
        return try_run(module, args, stdin)
    except BlockctlError as error:
        return module.fail_json(msg=str(error))
