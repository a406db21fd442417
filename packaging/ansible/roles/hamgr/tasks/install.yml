---
# The role never upgrades hamgr, because a new version may need further steps.
- name: Look for the program
  ansible.builtin.stat:
    path: /usr/bin/hamgr
  register: hamgr_program

- name: Install hamgr
  when: not hamgr_program.stat.exists
  block:
    - name: Copy the package file
      ansible.builtin.copy:
        src: "{{ hamgr_package }}"
        dest: /var/cache/apt/archives/hamgr.deb
        mode: "0644"
      when: hamgr_package.endswith('.deb')

    - name: Update the package lists
      ansible.builtin.apt:
        update_cache: true

    - name: Run apt
      ansible.builtin.apt:
        name: "{{ omit if hamgr_package.endswith('.deb') else hamgr_package }}"
        deb: "{{ '/var/cache/apt/archives/hamgr.deb' if hamgr_package.endswith('.deb') else omit }}"
      when: not ansible_check_mode
