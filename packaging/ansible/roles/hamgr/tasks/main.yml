---
- name: Install the package
  ansible.builtin.import_tasks: install.yml

- name: Look for a configuration
  ansible.builtin.stat:
    path: /etc/hamgr/hamgr.toml
  register: hamgr_file

- name: List the hosts that are nodes already
  ansible.builtin.set_fact:
    hamgr_members: >-
      {{ ansible_play_batch | map('extract', hostvars) | selectattr('hamgr_file.stat.exists')
         | map(attribute='inventory_hostname') | list }}

# A host that was left out may belong to a cluster, which would compete with a new one for the VIPs.
- name: Check that the hosts form one cluster
  ansible.builtin.assert:
    that:
      - ansible_play_batch | difference(groups[hamgr_group]) | length == 0
      - hamgr_members | length > 0
        or groups[hamgr_group] | difference(ansible_play_batch) | length == 0
    fail_msg: >-
      The play must have only hosts of the group {{ hamgr_group }}, and either a configured node or
      all of them. Check hamgr_group, and remove --limit and serial.
    quiet: true

- name: Set up the cluster
  when: hamgr_members | length > 0 or not ansible_check_mode
  vars:
    hamgr_first: "{{ (hamgr_members + ansible_play_batch) | first }}"
    hamgr_work: "{{ hostvars[hamgr_first].hamgr_directory.path }}"
  block:
    - name: Prepare the configuration
      ansible.builtin.import_tasks: prepare.yml
      when: inventory_hostname == hamgr_first

    - name: Create or join the cluster
      ansible.builtin.import_tasks: join.yml
      when:
        - hamgr_members | length < ansible_play_batch | length
        - not ansible_check_mode

    - name: Apply the configuration
      ansible.builtin.import_tasks: apply.yml
      when: inventory_hostname == hamgr_first

    - name: Install the applications
      ansible.builtin.import_tasks: apps.yml
      when:
        - inventory_hostname == hamgr_first
        - not ansible_check_mode
  always:
    - name: Remove the bundle and the working files
      ansible.builtin.file:
        path: "{{ hamgr_directory.path }}"
        state: absent
      when: hamgr_directory.path is defined
      changed_when: false
      check_mode: false
