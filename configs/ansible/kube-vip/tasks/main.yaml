# Installs kube-vip from a release on several machines, with the same configuration.
#
#   - hosts: pis
#     become: true
#     serial: 1                             # without this, a bad change reaches all machines
#     roles:
#       - role: kube-vip
#         kube_vip_url: https://…           # the address of the release
#         kube_vip_secret: "{{ … }}"        # `kube-vip sample secret` prints one
#         kube_vip_config: {vip: 192.168.0.100, nodes: ["pi1:192.168.0.11", "pi2:192.168.0.12", "pi3:192.168.0.13"]}
- name: Download the binary
  ansible.builtin.get_url:
    url: "{{ kube_vip_url }}/kube-vip-{{ ansible_facts.architecture | regex_replace('v6l$|(?<=v7)l$', '') }}"
    checksum: "sha256:{{ kube_vip_url }}/SHA256SUMS"
    dest: /usr/local/bin/kube-vip
    owner: root
    mode: "0755"

- name: Create its directory
  ansible.builtin.file: {path: /etc/kube-vip, state: directory, owner: root, mode: "0755"}

- name: Copy the secret with which the machines authenticate each other
  ansible.builtin.copy: {content: "{{ kube_vip_secret }}\n", dest: /etc/kube-vip/secret, owner: root, mode: "0640"}
  no_log: true

- name: Write the configuration beside the one in use
  ansible.builtin.copy:
    content: "{{ kube_vip_config | to_nice_yaml }}"
    dest: /etc/kube-vip/config.yaml.new
    owner: root
    mode: "0640"
    validate: /usr/local/bin/kube-vip check -c %s

- name: Install, upgrade or reload the service, on one machine after the other
  throttle: 1
  block:
    - name: Install, and wait for the first health checks
      ansible.builtin.command: /usr/local/bin/kube-vip install -c /etc/kube-vip/config.yaml.new
      register: kube_vip_install
      changed_when: "'nothing has changed' not in kube_vip_install.stdout"
  rescue:
    # Otherwise the next run would pass this machine, and break another one.
    - name: Go back to the previous configuration
      ansible.builtin.command: /usr/local/bin/kube-vip install -c /etc/kube-vip/config.yaml.old
      when: "'write /etc/kube-vip/config.yaml.old' in kube_vip_install.stdout"
      changed_when: true

    - name: Stop the rollout
      ansible.builtin.fail: {msg: "{{ kube_vip_install.stderr }}"}
