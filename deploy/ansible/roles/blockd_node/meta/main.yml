---
galaxy_info:
  author: The blockd authors
  description: Make a host a member of the cluster
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
