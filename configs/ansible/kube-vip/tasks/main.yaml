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
- name: Download the binary beside the one in use
  ansible.builtin.get_url:
    url: "{{ kube_vip_url }}/kube-vip-{{ ansible_facts.architecture | regex_replace('v6l$|(?<=v7)l$', '') }}"
    checksum: "sha256:{{ kube_vip_url }}/SHA256SUMS"
    dest: /usr/local/bin/kube-vip.new
    owner: root
    mode: "0755"

- name: Create its directory
  ansible.builtin.file: {path: /etc/kube-vip, state: directory, owner: root, mode: "0755"}

- name: Look for the binary in use
  ansible.builtin.stat: {path: /usr/local/bin/kube-vip, get_checksum: false}
  register: kube_vip_old_binary

- name: Read the secret in use, if there is one
  ansible.builtin.slurp: {src: /etc/kube-vip/secret}
  register: kube_vip_old_secret
  failed_when: false
  no_log: true

- name: Install, upgrade or reload the service, on one machine after the other
  throttle: 1
  vars:
    kube_vip_output: "{{ kube_vip_install.stdout | default('') }}"
  block:
    - name: Write the configuration beside the one in use
      ansible.builtin.copy:
        content: "{{ kube_vip_config | to_nice_yaml }}"
        dest: /etc/kube-vip/config.yaml.new
        owner: root
        mode: "0640"
        validate: /usr/local/bin/kube-vip.new check -c %s

    - name: Keep the binary in use as the way back
      ansible.builtin.copy: {src: /usr/local/bin/kube-vip, remote_src: true, dest: /usr/local/bin/kube-vip.old, owner: root, mode: "0755"}
      when: kube_vip_old_binary.stat.exists
      changed_when: false

    - name: Copy the secret with which the machines authenticate each other
      ansible.builtin.copy: {content: "{{ kube_vip_secret }}\n", dest: /etc/kube-vip/secret, owner: root, mode: "0640"}
      no_log: true

    - name: Install, and wait for the first health checks
      ansible.builtin.command: /usr/local/bin/kube-vip.new install -c /etc/kube-vip/config.yaml.new
      register: kube_vip_install
      changed_when: "'nothing has changed' not in kube_vip_install.stdout"
  rescue:
    # Otherwise the next restart would cut this machine off.
    - name: Go back to the previous secret
      ansible.builtin.copy: {content: "{{ kube_vip_old_secret.content | b64decode }}", dest: /etc/kube-vip/secret, mode: "0640"}
      when: kube_vip_old_secret.content is defined
      no_log: true

    # A node that has once run with a secret doesn't start without one.
    - name: Remove a first secret that the node hasn't used
      ansible.builtin.file: {path: /etc/kube-vip/secret, state: absent}
      when: kube_vip_old_secret.content is not defined and kube_vip_output is not search('Installed |is installed')

    - name: Remove the download
      ansible.builtin.file: {path: /usr/local/bin/kube-vip.new, state: absent}

    # Otherwise the next run would pass this machine, and break another one.
    - name: Go back to the previous binary and configuration
      ansible.builtin.command: >-
        /usr/local/bin/kube-vip.old install
        {{ '-c /etc/kube-vip/config.yaml.old' if 'write /etc/kube-vip/config.yaml.old' in kube_vip_output else '' }}
      when: kube_vip_old_binary.stat.exists and kube_vip_output is search('[+] write |Installed |is installed')
      changed_when: true

    - name: Stop the rollout
      ansible.builtin.fail: {msg: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) }}"}
  always:
    - name: Remove the way back
      ansible.builtin.file: {path: /usr/local/bin/kube-vip.old, state: absent}
      changed_when: false

# The first machines of a new cluster can't serve alone, so this waits for the last one. A play may have several clusters.
- name: Wait until clients get answers
  ansible.builtin.command: /usr/local/bin/kube-vip status
  loop: "{{ ansible_play_hosts_all }}"
  delegate_to: "{{ item }}"
  when: inventory_hostname == ansible_play_hosts_all | last and hostvars[item].kube_vip_install.rc is defined
  register: kube_vip_status
  until: kube_vip_status.rc in [0, 3] # Healthy or Degraded
  retries: 5
  failed_when: kube_vip_status.rc not in [0, 3]
  changed_when: false
