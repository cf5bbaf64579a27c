---
- name: Read the webhook
  ansible.builtin.command: blockctl alert list --format json
  delegate_to: "{{ blockd_monitoring_cluster_host }}"
  register: blockd_monitoring_webhook
  changed_when: false
  check_mode: false

# The cluster reveals only the hash of the URL, which often contains a secret.
- name: Change the webhook
  when: >-
    (blockd_monitoring_webhook.stdout | from_json).targets
    | selectattr('name', 'eq', 'webhook') | map(attribute='url_sha256') | join
    != (blockd_monitoring_webhook_url | hash('sha256') if blockd_monitoring_webhook_url | length > 0 else '')
  block:
    - name: Set or remove the webhook
      ansible.builtin.command:
        cmd: >-
          blockctl alert
          {{ 'set webhook webhook -' if blockd_monitoring_webhook_url | length > 0 else 'remove webhook' }}
        stdin: "{{ blockd_monitoring_webhook_url }}"
      delegate_to: "{{ blockd_monitoring_cluster_host }}"
      register: blockd_monitoring_webhook_change
      changed_when: true
      failed_when: false
      no_log: true

    # no_log would hide the reason as well, and in check mode the command is skipped.
    - name: Report the result
      ansible.builtin.assert:
        that: ansible_check_mode or blockd_monitoring_webhook_change.rc == 0
        fail_msg: "Cannot change the webhook: {{ blockd_monitoring_webhook_change.stderr | default('') }}"
        quiet: true
      changed_when: ansible_check_mode
