# Installs kube-vip from a release on several machines, with the same configuration.
#
#   - hosts: pis
#     become: true
#     roles:
#       - role: kube-vip
#         kube_vip_url: https://…           # the address of the release
#         kube_vip_secret: "{{ … }}"        # `kube-vip sample secret` prints one
#         kube_vip_config: {vip: 192.168.0.100, nodes: ["pi1:192.168.0.1", "pi2:192.168.0.2", "pi3:192.168.0.3"]}
- name: Install the program and its systemd unit
  ansible.builtin.shell: curl -fsSL {{ kube_vip_url }}/install.sh | KUBE_VIP_URL={{ kube_vip_url }} sh
  args: {creates: /usr/local/bin/kube-vip}

- name: Copy the secret with which the machines authenticate each other
  ansible.builtin.copy: {content: "{{ kube_vip_secret }}\n", dest: /etc/kube-vip/secret, group: kube-vip, mode: "0640"}
  no_log: true

- name: Write the configuration
  ansible.builtin.copy:
    content: "{{ kube_vip_config | to_nice_yaml }}"
    dest: /etc/kube-vip/config.yaml
    group: kube-vip
    mode: "0640"
    validate: /usr/local/bin/kube-vip check -c %s

- name: Start it
  ansible.builtin.systemd: {name: kube-vip, enabled: true, state: started}

- name: Apply the configuration
  ansible.builtin.command: /usr/local/bin/kube-vip reload
  register: kube_vip_reload
  changed_when: "'nothing has changed' not in kube_vip_reload.stdout"
