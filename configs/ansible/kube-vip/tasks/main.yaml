# Installs kube-vip from a release on several machines, with the same configuration.
#
#   - hosts: pis
#     become: true
#     roles:
#       - role: kube-vip
#         kube_vip_url: https://…           # the address of the release
#         kube_vip_secret: "{{ … }}"        # `kube-vip sample secret` prints one
#         kube_vip_config: {vip: 192.168.0.100, nodes: ["pi1:192.168.0.1", "pi2:192.168.0.2", "pi3:192.168.0.3"]}
- name: Install or upgrade the binary
  ansible.builtin.get_url:
    url: "{{ kube_vip_url }}/kube-vip-{{ ansible_facts.architecture | regex_replace('v6l$|(?<=v7)l$', '') }}"
    checksum: "sha256:{{ kube_vip_url }}/SHA256SUMS"
    dest: /usr/local/bin/kube-vip
    owner: root
    mode: "0755"
  register: kube_vip_binary

- name: Create its group
  ansible.builtin.group: {name: kube-vip, system: true}

- name: Create its directory
  ansible.builtin.file: {path: /etc/kube-vip, state: directory, owner: root, mode: "0755"}

- name: Copy the secret with which the machines authenticate each other
  ansible.builtin.copy: {content: "{{ kube_vip_secret }}\n", dest: /etc/kube-vip/secret, owner: root, group: kube-vip, mode: "0640"}
  no_log: true

- name: Write the configuration
  ansible.builtin.copy:
    content: "{{ kube_vip_config | to_nice_yaml }}"
    dest: /etc/kube-vip/config.yaml
    owner: root
    group: kube-vip
    mode: "0640"
    validate: /usr/local/bin/kube-vip check -c %s

- name: Install the systemd unit
  ansible.builtin.command: {cmd: /usr/local/bin/kube-vip init, creates: /etc/systemd/system/kube-vip.service}
  register: kube_vip_unit

- name: Start it, or restart it after an upgrade
  ansible.builtin.systemd:
    name: kube-vip
    enabled: true
    state: "{{ 'restarted' if kube_vip_binary.changed and not kube_vip_unit.changed else 'started' }}"
  throttle: 1

- name: Apply the configuration and the secret
  ansible.builtin.command: /usr/local/bin/kube-vip reload
  register: kube_vip_reload
  changed_when: "'nothing has changed' not in kube_vip_reload.stdout"
