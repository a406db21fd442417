---
# The first failure ends the play, so that a second node is never taken out of service.
- name: Patch and reboot one node at a time
  hosts: "{{ hamgr_group | default('hamgr') }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    # Ansible could discover a name such as python3.11, which a new release removes.
    ansible_python_interpreter: /usr/bin/python3
    hamgr_seconds: "{{ hamgr_wait | default(300) | int }}"
    hamgr_cluster: "{{ hamgr_status.stdout | from_json }}"
    hamgr_self: "{{ hamgr_cluster.nodes | selectattr('name', 'eq', hamgr_cluster.node) | first }}"
    hamgr_retries: "{{ hamgr_seconds | int // 5 + 1 }}"
    # The reboots also do the pending restarts. Two releases differ in collations and versions.
    hamgr_expected: "{{ ['pending_restart'] + ['environment_mismatch'] * (hamgr_release is defined) }}"
    hamgr_problems: "{{ hamgr_cluster.problems | rejectattr('code', 'in', hamgr_expected) | list }}"
  tasks:
    - name: Wait for a healthy cluster
      ansible.builtin.command: hamgr status --json --wait 3
      register: hamgr_status
      until: not hamgr_problems
      retries: "{{ hamgr_retries }}"
      delay: 2
      changed_when: false
      failed_when: hamgr_status.rc not in [0, 1, 2, 3]
      check_mode: false

    - name: Check that the cluster can spare this node
      ansible.builtin.assert:
        that:
          - not hamgr_problems
          - hamgr_cluster.voters > 1
          - hamgr_cluster.nodes | selectattr('standby') | list | length == 0
        fail_msg: >-
          The cluster must be healthy, have several voters and have no node in standby.
          {{ hamgr_problems | map(attribute='text') | join('; ') }}
        quiet: true

    - name: Select the new release, and keep the PostgreSQL that has the data
      ansible.builtin.shell: |
        set -e
        . /etc/os-release
        find /etc/apt -type f -path '*/sources.list*' \
          -exec sed -i "s/\b$VERSION_CODENAME\b/{{ hamgr_release }}/g" {} +
        for server in /usr/lib/postgresql/*/bin/postgres; do
          [ ! -e "$server" ] || apt-mark manual "postgresql-$(basename "${server%/bin/*}")"
        done
      when: hamgr_release is defined
      changed_when: true

    - name: Update the package lists # noqa: command-instead-of-module
      ansible.builtin.command: apt-get update --error-on=any
      changed_when: true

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
        # The module `apt` runs in the Python that a new release replaces.
        - name: Upgrade the packages # noqa: command-instead-of-module
          ansible.builtin.command: >-
            apt-get -y -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold
            {{ 'full-upgrade' if hamgr_release is defined else 'upgrade --with-new-pkgs' }}
          environment:
            DEBIAN_FRONTEND: noninteractive
          changed_when: true
      always:
        - name: Restore the selection of hamgr
          ansible.builtin.dpkg_selections:
            name: hamgr
            selection: "{{ hamgr_hold.before }}"

    - name: Run the command for the application's own software # noqa: command-instead-of-shell
      ansible.builtin.shell: "{{ hamgr_after_upgrade }}"
      when: hamgr_after_upgrade is defined
      changed_when: true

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
      ansible.builtin.command: hamgr status --json --wait 3
      register: hamgr_status
      until: not hamgr_problems
      retries: "{{ hamgr_retries }}"
      delay: 2
      changed_when: false
      failed_when: hamgr_problems | length > 0
      check_mode: false
