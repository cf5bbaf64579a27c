---
- name: Find the release of Debian
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", distribution]

- name: Update the package lists
  ansible.builtin.apt:
    update_cache: true
  changed_when: false

# The share daemon refuses Debian 13's own nfs-ganesha 6.5, which gives an I/O error to programs that wait for a lock.
- name: Install the backport of nfs-ganesha
  when: ansible_facts.distribution_release == 'trixie'
  block:
    - name: Look for a source of backports
      ansible.builtin.command:
        argv: [apt-get, indextargets, "Codename: trixie-backports"]
      register: blockd_package_backports
      changed_when: false
      check_mode: false

    - name: Add Debian's backports
      ansible.builtin.copy:
        dest: /etc/apt/sources.list.d/debian-backports.sources
        content: |
          Types: deb
          URIs: {{ blockd_package_debian_mirror }}
          Suites: trixie-backports
          Components: main
          Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg
        mode: "0644"
      when: blockd_package_backports.stdout | length == 0

    # The module apt would fail for a release whose list it has not read yet.
    - name: Update the package lists again
      ansible.builtin.command: apt-get update  # noqa: command-instead-of-module
      changed_when: false
      when: blockd_package_backports.stdout | length == 0

    - name: Install nfs-ganesha from the backports
      ansible.builtin.apt:
        name: [nfs-ganesha, nfs-ganesha-vfs]
        default_release: trixie-backports
        state: latest  # noqa: package-latest
      when: not ansible_check_mode
