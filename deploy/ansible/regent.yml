# Sets up a cluster, adds the new machines of the inventory to it, and applies new addresses.
#
#   ansible-playbook -i inventory.yml regent.yml
#
# If most machines have moved, read docs/operate/members.md, and add: -e regent_flags=--not-a-copy
- name: Set up Regent
  hosts: regent
  become: true
  gather_facts: false
  any_errors_fatal: true
  environment: "{{ regent_environment }}"
  vars:
    # A machine that already has a node, so that a replaced first machine creates no second cluster.
    with_node: "{{ groups.regent | map('extract', hostvars) | selectattr('settings.stat.exists') | map(attribute='inventory_hostname') }}"
    first: "{{ (with_node | list + groups.regent) | first }}"
    flags: --name {{ inventory_hostname_short }} --address {{ regent_address }} {{ regent_flags | default('') }}
  tasks:
    - name: Look for a node
      ansible.builtin.stat: {path: /etc/regent/node.toml}
      register: settings

    - name: Copy the package
      ansible.builtin.copy: {src: "{{ regent_deb }}", dest: /var/cache/regent.deb, mode: "0644"}

    - name: Install the sandbox
      ansible.builtin.apt: {name: [bubblewrap, slirp4netns], update_cache: "{{ not settings.stat.exists }}"}

    - name: Install Regent
      ansible.builtin.apt: {deb: /var/cache/regent.deb}

    - name: Create the folders on the second disk
      ansible.builtin.file: {path: "{{ regent_disk }}/{{ item }}", state: directory, mode: "0700"}
      loop: [regent-agent, regent-homes]
      when: regent_disk is defined

    - name: Link them
      ansible.builtin.file: {path: "/var/lib/{{ item }}", src: "{{ regent_disk }}/{{ item }}", state: link}
      loop: [regent-agent, regent-homes]
      when: regent_disk is defined

    # The first run prints secrets, which Ansible shows only with --verbose.
    - name: Create the cluster
      ansible.builtin.command: regent init {{ flags }}
      register: result
      changed_when: "'Nothing was changed' not in result.stdout"
      when: inventory_hostname == first

    - name: Create a join token
      ansible.builtin.command: regent cluster add
      delegate_to: "{{ first }}"
      register: token
      when: inventory_hostname != first and not settings.stat.exists

    - name: Join the cluster
      ansible.builtin.command:
        cmd: regent join - {{ flags }}
        stdin: "{{ token.stdout | default(hostvars[first].regent_address) }}"
      register: result
      changed_when: "'Nothing was changed' not in result.stdout"
      when: inventory_hostname != first
      throttle: 1
