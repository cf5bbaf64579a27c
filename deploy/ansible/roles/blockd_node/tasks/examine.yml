---
- name: Examine the host
  blockd.cluster.info:
  register: blockd_node_host
