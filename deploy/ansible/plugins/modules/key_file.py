#!/usr/bin/python
DOCUMENTATION = """
module: key_file
short_description: Install the wrapping keys of encrypted volumes
description:
  - Writes C(keys.toml) and C(vault-token) with mode 0600. metad reads them at each use, and needs no restart.
  - Changes nothing if the new key file lacks a key of the present one, because that could lose data.
author: The blockd authors
options:
  content:
    description: Text of the key file. If it is empty, the file stays as it is.
    type: str
    default: ""
  vault_token:
    description: Token for Vault or OpenBao. If it is empty, the file stays as it is.
    type: str
    default: ""
  directory:
    description: Directory of C(metad.toml).
    type: path
    required: true
"""

EXAMPLES = """
- name: Install the keys
  blockd.cluster.key_file:
    content: "{{ lookup('ansible.builtin.file', 'keys.toml', rstrip=false) }}"
    directory: /etc/blockd
  no_log: true
"""

import os
import re
import stat
import tempfile
import tomllib

from ansible.module_utils.basic import AnsibleModule

VAULT_REQUIRED = {"vault", "name", "token_file"}
VAULT_OPTIONAL = {"mount", "ca_file", "namespace"}


def identify(entry):
    """Returns a value that two entries share if they stand for the same key, or raises ValueError."""
    if set(entry) == {"secret"} and re.fullmatch("[0-9a-fA-F]{64}", entry["secret"]):
        return entry["secret"].lower()
    if set(entry) - VAULT_OPTIONAL == VAULT_REQUIRED:
        # A server at another address can have a different key of the same name.
        return (entry["vault"].rstrip("/"), entry.get("namespace"), entry.get("mount", "transit"), entry["name"])
    raise ValueError


def parse(module, text, description):
    """Returns the identities of the keys in a key file."""
    try:
        document = tomllib.loads(text)
        if set(document) <= {"key"}:
            return [identify(entry) for entry in document.get("key", [])]
    except (AttributeError, TypeError, ValueError):
        # The parser's message can quote the file, and with it a secret.
        pass
    return module.fail_json(msg="%s is not a valid key file. docs/reference/formats.md has the format." % description)


def read(path):
    try:
        with open(path, encoding="utf-8", newline="") as file:
            return file.read()
    except FileNotFoundError:
        return ""


def check_replacement(module, path, text):
    new = parse(module, text, "The new file")
    if not new:
        module.fail_json(msg="The new key file lists no key. Add one with `blockctl key generate`.")
    lost = [str(number) for number, key in enumerate(parse(module, read(path), path), 1) if key not in new]
    if lost:
        module.fail_json(
            msg="The new key file lacks key number %s of %s, and volumes or backups may need that key. "
            "Copy it into the new file." % (", ".join(lost), path)
        )


def install(module, path, text):
    """Replaces a file atomically and durably unless it is up to date. Returns whether it was outdated."""
    if read(path) == text:
        status = os.stat(path)
        if (stat.S_IMODE(status.st_mode), status.st_uid) == (0o600, os.geteuid()):
            return False
    if module.check_mode:
        return True
    directory = os.path.dirname(path)
    os.makedirs(directory, mode=0o755, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=directory, prefix=".new-")
    try:
        with open(descriptor, "w", encoding="utf-8", newline="") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        os.replace(temporary, path)
    except OSError:
        os.unlink(temporary)
        raise
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)
    return True


def main():
    module = AnsibleModule(
        argument_spec={
            "content": {"type": "str", "default": "", "no_log": True},
            "vault_token": {"type": "str", "default": "", "no_log": True},
            "directory": {"type": "path", "required": True},
        },
        supports_check_mode=True,
    )
    params = module.params
    key_path, token_path = (os.path.join(params["directory"], name) for name in ("keys.toml", "vault-token"))
    # The token comes first, because metad may use the key file at once.
    files = [(token_path, params["vault_token"]), (key_path, params["content"])]
    try:
        if params["content"]:
            check_replacement(module, key_path, params["content"])
        changes = [install(module, path, text) for path, text in files if text]
    except OSError as error:
        module.fail_json(msg="Cannot install the keys: %s" % error)
    module.exit_json(changed=any(changes))


if __name__ == "__main__":
    main()
