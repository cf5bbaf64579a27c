#!/usr/bin/python
DOCUMENTATION = """
module: drives
short_description: Format devices and add them to this host
description:
  - Devices that are already drives of the host are left alone, and no drive is ever removed.
  - If any of the devices is refused, none is formatted.
author: The blockd authors
options:
  node:
    description: Name of this host.
    type: str
    required: true
  paths:
    description: Block devices, or links to them.
    type: list
    elements: path
    required: true
  overwrite_serials:
    description: Serial numbers of devices that may be formatted although they hold data.
    type: list
    elements: str
    default: []
"""

EXAMPLES = """
- name: Add a drive
  blockd.cluster.drives:
    node: node01
    paths: [/dev/nvme1n1]
"""

RETURN = """
added:
  description: The paths that were added, or would be in check mode.
  type: list
  elements: str
  returned: success
"""

import os

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.blockd.cluster.plugins.module_utils import blockctl

SERVING = ("up", "draining")


def is_present(device, drives):
    """Returns whether the device is one of the node's drives, and not a blank replacement under the same name."""
    paths = [os.path.realpath(drive["path"]) for drive in drives]
    return device["has_blockd_drive"] and os.path.realpath(device["path"]) in paths


def refusal(device, drives, overwrite_serials):
    """Returns why the device must not be formatted, or None."""
    if device["available"]:
        return None
    if not device["is_only_occupied"]:
        return device["reason"]
    if device["has_blockd_drive"] and any(drive["state"] not in SERVING for drive in drives):
        return "contains a blockd drive, which may be one that this host is missing; see `blockctl drive list`"
    if not device["serial"]:
        return "%s, and has no serial number; erase it yourself" % device["reason"]
    if device["serial"] not in overwrite_serials:
        return "%s; to destroy that data, add %s to blockd_node_overwrite_serials" % (
            device["reason"],
            device["serial"],
        )
    return None


def main():
    module = AnsibleModule(
        argument_spec={
            "node": {"type": "str", "required": True},
            "paths": {"type": "list", "elements": "path", "required": True},
            "overwrite_serials": {"type": "list", "elements": "str", "default": []},
        },
        supports_check_mode=True,
    )
    paths = module.params["paths"]
    if len({os.path.realpath(path) for path in paths}) < len(paths):
        module.fail_json(msg="A device is listed twice in %s." % ", ".join(paths))
    missing = [path for path in paths if not os.path.exists(path)]
    if missing:
        module.fail_json(msg="No drive was formatted. These devices do not exist: %s" % ", ".join(missing))
    if module.check_mode and not blockctl.is_installed():
        module.exit_json(changed=bool(paths), added=paths, msg="Without the package, devices are not checked for data.")

    devices = blockctl.run(module, ["drive", "list", "--available"])["devices"]
    devices = {os.path.realpath(device["path"]): device for device in devices}
    drives = blockctl.run(module, ["drive", "list"])["drives"] if blockctl.is_member() else []
    drives = [drive for drive in drives if drive["node"] == module.params["node"]]

    new, refused = {}, []
    for path in paths:
        device = devices.get(os.path.realpath(path))
        if device and is_present(device, drives):
            continue
        reason = refusal(device, drives, module.params["overwrite_serials"]) if device else "not a usable block device"
        if reason:
            refused.append("%s: %s" % (path, reason))
        new[path] = device
    if refused:
        module.fail_json(msg="No drive was formatted. %s" % ". ".join(refused))

    for path, device in {} if module.check_mode else new.items():
        force = ["--force", "Ansible lists serial %s" % device["serial"]] if device["signature"] else []
        blockctl.run(module, ["drive", "add", path, "--yes"] + force)
    module.exit_json(changed=bool(new), added=list(new))


if __name__ == "__main__":
    main()
