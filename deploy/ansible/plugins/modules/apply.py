#!/usr/bin/python
DOCUMENTATION = """
module: apply
short_description: Create and change volumes, shares and other objects
description: Runs C(blockctl apply) on a member of the cluster. It deletes nothing, and fails if a change needs confirmation.
author: The blockd authors
options:
  objects:
    description: The contents of a file for C(blockctl apply).
    type: dict
    required: true
"""

EXAMPLES = """
- name: Declare a volume
  blockd.cluster.apply:
    objects:
      volumes:
        db: {size: 100GiB}
"""

RETURN = """
changes:
  description: The changes that were made, or that would be made in check mode.
  type: list
  returned: success
"""

import json

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.blockd.cluster.plugins.module_utils import blockctl


def main():
    module = AnsibleModule(argument_spec={"objects": {"type": "dict", "required": True}}, supports_check_mode=True)
    args = ["apply", "--file", "-"] + (["--dry-run"] if module.check_mode else [])
    changes = blockctl.run(module, args, stdin=json.dumps(module.params["objects"]))["changes"]
    module.exit_json(changed=bool(changes), changes=changes)


if __name__ == "__main__":
    main()
