#!/usr/bin/python
DOCUMENTATION = """
module: health
short_description: Wait until the cluster is healthy
description: Fails with the remaining problems if the cluster does not become healthy in time. Changes nothing.
author: The blockd authors
options:
  accept:
    description: Health codes that do not count as problems while they are only warnings.
    type: list
    elements: str
    default: []
  ok_to_stop:
    description: Also wait until this host can be stopped without making data unavailable.
    type: str
  timeout:
    description: Seconds to wait.
    type: int
    default: 600
"""

EXAMPLES = """
- name: Wait until node01 can be restarted
  blockd.cluster.health:
    ok_to_stop: node01
"""

import time

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.blockd.cluster.plugins.module_utils import blockctl


def problems(module):
    try:
        found = [
            "%s: %s" % (check["code"], check["text"])
            for check in blockctl.try_run(module, ["status"])["checks"]
            if check["health"] != "HEALTH_WARN" or check["code"] not in module.params["accept"]
        ]
        if not found and module.params["ok_to_stop"]:
            blockctl.try_run(module, ["host", "ok-to-stop", module.params["ok_to_stop"]])
        return found
    except blockctl.BlockctlError as error:
        return [str(error)]


def main():
    module = AnsibleModule(
        argument_spec={
            "accept": {"type": "list", "elements": "str", "default": []},
            "ok_to_stop": {"type": "str"},
            "timeout": {"type": "int", "default": 600},
        },
        supports_check_mode=True,
    )
    deadline = time.monotonic() + module.params["timeout"]
    while found := problems(module):
        if time.monotonic() >= deadline:
            module.fail_json(msg="The cluster is not ready after %d s. %s" % (module.params["timeout"], ". ".join(found)))
        time.sleep(1)
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
