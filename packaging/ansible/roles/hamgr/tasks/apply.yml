---
- name: Compare the configuration with the applied one
  ansible.builtin.command: hamgr config diff --json --overwrite {{ hamgr_work }}/hamgr.toml
  register: hamgr_diff
  changed_when: hamgr_diff.rc == 1
  failed_when: hamgr_diff.rc not in [0, 1]
  check_mode: false

- name: Change the cluster
  when: hamgr_diff.rc == 1
  vars:
    hamgr_changes: "{{ hamgr_diff.stdout | from_json }}"
  block:
    - name: Show the changes
      ansible.builtin.debug:
        msg: "{{ hamgr_changes.differences + hamgr_changes.consequences }}"

    # An apply alone would leave the ZooKeeper servers and the certificates behind.
    - name: Check that the nodes stay the same
      ansible.builtin.assert:
        that: >-
          hamgr_changes.differences | map(attribute='key') | select('match', hamgr_node_keys)
          | list | length == 0
        fail_msg: >-
          hamgr_config adds, removes or readdresses a node or a ZooKeeper server. Make that change
          with `hamgr node` first, and then copy the changed lines into hamgr_config.
        quiet: true
      vars:
        hamgr_node_keys: '(cluster\.zookeeper|node\.([^.]+|"[^"]+")(\.addresses)?)$'

    - name: Apply the changes
      ansible.builtin.command: >-
        hamgr config apply --yes --overwrite --timeout {{ hamgr_wait | int }}
        {{ '--allow-removal' if hamgr_allow_removal | bool else '' }} {{ hamgr_work }}/hamgr.toml
      changed_when: true
