---
- name: Create the cluster
  ansible.builtin.command:
    cmd: hamgr init --from-file hamgr.toml --as {{ hamgr_node | quote }}
    chdir: "{{ hamgr_work }}"
    creates: /etc/hamgr/hamgr.toml
  when: inventory_hostname == hamgr_first

- name: Write a bundle
  ansible.builtin.command:
    cmd: hamgr bundle
    chdir: "{{ hamgr_work }}"
    creates: "{{ hamgr_work }}/hamgr.bundle"
  when: inventory_hostname == hamgr_first

- name: Read the bundle
  ansible.builtin.slurp:
    src: "{{ hamgr_work }}/hamgr.bundle"
  when: inventory_hostname == hamgr_first
  register: hamgr_bundle
  no_log: true

- name: Delete the bundle
  ansible.builtin.file:
    path: "{{ hamgr_work }}/hamgr.bundle"
    state: absent
  when: inventory_hostname == hamgr_first

# Ansible before 2.19 would convert the decoded JSON to a dictionary, so the node decodes it.
- name: Join the cluster
  ansible.builtin.shell:
    cmd: set -o pipefail; base64 -d | hamgr join --as {{ hamgr_node | quote }} -
    executable: /bin/bash
    stdin: "{{ hostvars[hamgr_first].hamgr_bundle.content }}"
    creates: /etc/hamgr/hamgr.toml
  register: hamgr_join
  failed_when: false
  no_log: true

- name: Report a failed join without the bundle
  ansible.builtin.fail:
    msg: "{{ hamgr_join.stderr | default('hamgr join could not be run') }}"
  when: hamgr_join.rc | default(1) != 0

- name: Wait for a healthy cluster
  ansible.builtin.command: hamgr status --wait {{ hamgr_wait | int }}
  when: inventory_hostname == hamgr_first
  changed_when: false
