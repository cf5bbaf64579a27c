---
# blockd-backup refuses a hook that anyone but root could have changed.
- name: Create the directory for hooks
  ansible.builtin.file:
    path: "{{ blockd_node_config_dir }}/hooks"
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Copy the hooks
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ blockd_node_config_dir }}/hooks/{{ item | basename }}"
    owner: root
    group: root
    mode: "0700"
  loop: "{{ blockd_node_hooks }}"
