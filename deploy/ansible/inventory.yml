# Three or five machines. The others must reach each one at its `regent_address`.
regent:
  hosts:
    m1: {ansible_host: 10.0.0.1}
    m2: {ansible_host: 10.0.0.2}
    m3: {ansible_host: 10.0.0.3}
  vars:
    regent_address: "{{ ansible_host }}"
    # The package, on the computer that runs Ansible.
    regent_deb: regent.deb
    # Mount point of a second disk for homes and their saves. Remove this line to use /var/lib.
    regent_disk: /data
    # Variables for all commands, such as https_proxy.
    regent_environment: {}
