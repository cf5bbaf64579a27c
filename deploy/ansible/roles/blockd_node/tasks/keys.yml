---
# The next task would hide the error for a file that is missing or cannot be decrypted.
- name: Check the key file on the controller
  ansible.builtin.assert:
    that: lookup('ansible.builtin.file', blockd_node_key_file) | length > 0
    fail_msg: "{{ blockd_node_key_file }} is empty. Add a key with `blockctl key generate`."
    quiet: true
  when: blockd_node_key_file | length > 0

- name: Install the key file and the token for Vault
  blockd.cluster.key_file:
    content: "{{ lookup('ansible.builtin.file', blockd_node_key_file, rstrip=false) if blockd_node_key_file else '' }}"
    vault_token: "{{ blockd_node_vault_token }}"
    directory: "{{ blockd_node_config_dir }}"
  register: blockd_node_keys
  failed_when: false
  no_log: true

# no_log would hide the reason as well.
- name: Report why the keys were not installed
  ansible.builtin.fail:
    msg: "{{ blockd_node_keys.msg }}"
  when: blockd_node_keys.msg is defined
