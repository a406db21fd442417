---
# The first failure ends the play, so that a second node is never taken out of service.
- name: Patch and reboot one node at a time
  hosts: "{{ hamgr_group | default('hamgr') }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    hamgr_seconds: "{{ hamgr_wait | default(300) | int }}"
    hamgr_cluster: "{{ hamgr_status.stdout | from_json }}"
    hamgr_self: "{{ hamgr_cluster.nodes | selectattr('name', 'eq', hamgr_cluster.node) | first }}"
  tasks:
    - name: Wait for a healthy cluster
      ansible.builtin.command: hamgr status --json --wait {{ hamgr_seconds }}
      register: hamgr_status
      changed_when: false
      failed_when: hamgr_status.rc not in [0, 1, 2, 3]
      check_mode: false

    - name: Check that the cluster can spare this node
      ansible.builtin.assert:
        that:
          # The reboots also do the pending restarts.
          - hamgr_cluster.problems | rejectattr('code', 'eq', 'pending_restart') | list | length == 0
          - hamgr_cluster.voters > 1
          - hamgr_cluster.nodes | selectattr('standby') | list | length == 0
        fail_msg: >-
          The cluster must be healthy, have several voters and have no node in standby.
          {{ hamgr_cluster.problems | map(attribute='text') | join('; ') }}
        quiet: true

    - name: Update the package lists
      ansible.builtin.apt:
        update_cache: true

    # The command fails if a group is still running on the node.
    - name: Move all groups off the node
      ansible.builtin.command: >-
        hamgr standby --yes --timeout {{ hamgr_seconds }} {{ hamgr_cluster.node }}
      when: not hamgr_self.witness
      changed_when: true

    - name: Keep the version of hamgr, whose upgrade may need further steps
      ansible.builtin.dpkg_selections:
        name: hamgr
        selection: hold
      register: hamgr_hold

    - name: Patch the node
      block:
        - name: Upgrade the packages
          ansible.builtin.apt:
            upgrade: safe
            force_apt_get: true
      always:
        - name: Restore the selection of hamgr
          ansible.builtin.dpkg_selections:
            name: hamgr
            selection: "{{ hamgr_hold.before }}"

    - name: Reboot
      ansible.builtin.reboot:

    - name: Wait until the node has rejoined
      ansible.builtin.command: hamgr status --json
      register: hamgr_return
      until: >-
        (hamgr_return.stdout | from_json).source == 'agent'
        and hamgr_cluster.node in (hamgr_return.stdout | from_json).nodes
        | selectattr('state', 'eq', 'online') | map(attribute='name') | list
      retries: "{{ hamgr_seconds | int // 2 + 1 }}"
      delay: 2
      changed_when: false
      failed_when: hamgr_return.rc not in [0, 1, 2, 3]
      check_mode: false

    - name: Return the node to service
      ansible.builtin.command: hamgr resume --timeout {{ hamgr_seconds }} {{ hamgr_cluster.node }}
      when: not hamgr_self.witness
      changed_when: true

    - name: Wait until the cluster is healthy again
      ansible.builtin.command: hamgr status --json --wait {{ hamgr_seconds }}
      register: hamgr_end
      changed_when: false
      failed_when: >-
        (hamgr_end.stdout | from_json).problems | rejectattr('code', 'eq', 'pending_restart')
        | list | length > 0
