function __fish_kube-vip_using_command
    set -l cmd (commandline -opc)
    set -e cmd[1]
    set -l target_cmd $argv

    set -l known_value_flags 'backend' 'c' 'config' 'health-check' 'image' 'interface' 'kubeconfig' 'log' 'nodes' 'port' 'services' 'set' 'to' 'vip' 

    set -l i 1
    set -l cleaned_cmd
    while test $i -le (count $cmd)
        set -l arg $cmd[$i]
        if string match -q -- "-*" $arg
            set -l pure_flag (string replace -r '^--?' '' -- $arg)
            if contains -- $pure_flag $known_value_flags
                set -l next_i (math $i + 1)
                if test $next_i -le (count $cmd)
                    if not string match -q -- "-*" $cmd[$next_i]
                        set i $next_i
                    end
                end
            end
        else
            set -a cleaned_cmd $arg
        end
        set i (math $i + 1)
    end

    set -l count_cleaned (count $cleaned_cmd)
    set -l count_target (count $target_cmd)
    
    if test $count_cleaned -ne $count_target
        return 1
    end
    
    for i in (seq $count_target)
        if test $cleaned_cmd[$i] != $target_cmd[$i]
            return 1
        end
    end
    
    return 0
end

complete -c kube-vip -n '__fish_kube-vip_using_command' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'init' -d 'set up the first machine. Prints the command for the other machines, waits for them, and then runs `install`. With --nodes, the others can join later'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'join' -d 'fetch the configuration from another machine, where `init` is waiting or a node runs. This sets up a new machine, or brings a running node in sync'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'install' -d 'make this binary the running systemd service'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'uninstall' -d 'hand this node\'s VIPs over, and remove the service, its rules and its binary'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'start' -d 'run this node until it gets SIGTERM or SIGINT. It then moves its VIPs to other nodes first. Flags take precedence over the configuration'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'status' -d 'show where each VIP is and since when, or why nobody has it'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'check' -d 'find the problems in a configuration file. Changes nothing'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'reload' -d 'apply this machine\'s changed configuration, without closing connections'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'handover' -d 'move a VIP to another node. Works on any running node'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'drill' -d 'test the setup: moves each VIP through all nodes and back, has another machine probe its ports, and prints the longest downtime'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'cordon' -d 'take a node or a backend out for maintenance, until `uncordon`, even after a restart. A node gives up its VIPs, but still votes. A backend gets no new clients on any node, and the command waits up to `drainTimeout` for its connections to end'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'uncordon' -d 'let a node have VIPs again, or a backend clients, after `cordon`'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'node' -d 'repair, drain or clean up this node'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'sample' -d 'print a configuration, a manifest for Kubernetes, or a new secret'
complete -c kube-vip -n '__fish_kube-vip_using_command' -f -a 'import' -d 'convert a configuration of keepalived, HAProxy or nginx, and list what can\'t be converted'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l vip -r -F -d 'the virtual IP, or several with commas between them'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l nodes -r -F -d 'all nodes, like pi1:192.168.0.11,pi2:192.168.0.12,nas:192.168.0.13:witness'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l interface -r -F -d 'the network interface for the virtual IP. Default: the one in its network'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l health-check -r -F -d 'a service that must work on the node with the virtual IP, like dns or kube-apiserver'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l services -r -F -d 'VIPs for Kubernetes Services, like 192.168.0.200-192.168.0.250'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l kubeconfig -r -F -d 'the credentials for Kubernetes; not needed in a Pod with a service account'
complete -c kube-vip -n '__fish_kube-vip_using_command init' -l set -r -F -d 'any other key of the configuration, like lease=3s or healthCheck.tcp=443'
complete -c kube-vip -n '__fish_kube-vip_using_command join' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command join' -l witness -d 'this node only votes, and never gets a VIP. Without the systemd unit, e.g. in a container, it runs in the foreground, and any user may run it'
complete -c kube-vip -n '__fish_kube-vip_using_command install' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command install' -l config -s c -r -F -d 'a configuration file to copy to /etc/kube-vip/config.yaml. Default: keep the one that is there'
complete -c kube-vip -n '__fish_kube-vip_using_command uninstall' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command uninstall' -l purge -d 'also remove the configuration, the secret, the state and the user'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l config -s c -r -F -d 'the configuration file. Default: /etc/kube-vip/config.yaml, unless the flags are enough without it'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l log -r -F -d 'how much to log: error, warn, info, debug or trace. Default: $KUBE_VIP_LOG, or else info'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l vip -r -F -d 'the virtual IP, or several with commas between them'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l nodes -r -F -d 'all nodes, like pi1:192.168.0.11,pi2:192.168.0.12,nas:192.168.0.13:witness'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l interface -r -F -d 'the network interface for the virtual IP. Default: the one in its network'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l health-check -r -F -d 'a service that must work on the node with the virtual IP, like dns or kube-apiserver'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l services -r -F -d 'VIPs for Kubernetes Services, like 192.168.0.200-192.168.0.250'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l kubeconfig -r -F -d 'the credentials for Kubernetes; not needed in a Pod with a service account'
complete -c kube-vip -n '__fish_kube-vip_using_command start' -l set -r -F -d 'any other key of the configuration, like lease=3s or healthCheck.tcp=443'
complete -c kube-vip -n '__fish_kube-vip_using_command status' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command status' -l config -s c -r -F -d 'the configuration of the running node, or its control socket. Default: the only node that runs on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command status' -l json -d 'print JSON, with more details'
complete -c kube-vip -n '__fish_kube-vip_using_command status' -l holder -d 'only print which node has the VIP, for scripts. Exit code: 0 this node, 1 another node, 2 nobody'
complete -c kube-vip -n '__fish_kube-vip_using_command status' -l ready -d 'only succeed if this node does its part, so that another one may stop. For a readiness probe'
complete -c kube-vip -n '__fish_kube-vip_using_command check' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command check' -l config -s c -r -F -d 'the configuration file. Default: /etc/kube-vip/config.yaml'
complete -c kube-vip -n '__fish_kube-vip_using_command check' -l here -d 'also check this machine: its interfaces, addresses and privileges'
complete -c kube-vip -n '__fish_kube-vip_using_command reload' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command reload' -l config -s c -r -F -d 'the changed configuration. Default: /etc/kube-vip/config.yaml, or else that of the running node'
complete -c kube-vip -n '__fish_kube-vip_using_command handover' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command handover' -l config -s c -r -F -d 'the configuration of the running node, or its control socket. Default: the only node that runs on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command handover' -l to -r -F -d 'id of the node that gets it. Default: the best other node'
complete -c kube-vip -n '__fish_kube-vip_using_command drill' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command drill' -l config -s c -r -F -d 'the configuration of the running node. Default: that of the only node on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command drill' -l port -r -F -d 'TCP port that the client connects to. Default: those of `spread`, `redirect` and the load balancers, or else those in `healthCheck`'
complete -c kube-vip -n '__fish_kube-vip_using_command cordon' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command cordon' -l config -s c -r -F -d 'the configuration of the running node, or its control socket. Default: the only node that runs on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command cordon' -l backend -r -F -d 'cordon this backend instead of a node: an IP address or a host name of `backends`, optionally with :PORT'
complete -c kube-vip -n '__fish_kube-vip_using_command cordon' -l close -d 'with --backend: after the wait, reset the remaining connections, and move the UDP sessions'
complete -c kube-vip -n '__fish_kube-vip_using_command cordon' -l force -d 'cordon even the last working backend, or a node whose VIPs no other node can take. They stay until another node can'
complete -c kube-vip -n '__fish_kube-vip_using_command uncordon' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command uncordon' -l config -s c -r -F -d 'the configuration of the running node, or its control socket. Default: the only node that runs on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command uncordon' -l backend -r -F -d 'uncordon this backend instead of a node, and wait until all nodes see it up'
complete -c kube-vip -n '__fish_kube-vip_using_command node' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command node' -f -a 'recover' -d 'continue without a quorum, if the other nodes are off. Or repair the cluster, if `status` says that the nodes can\'t agree'
complete -c kube-vip -n '__fish_kube-vip_using_command node' -f -a 'drain' -d 'with `spread`: give new clients to the other nodes until a restart or `uncordon`, and wait for open connections. systemd runs this before a shutdown'
complete -c kube-vip -n '__fish_kube-vip_using_command node' -f -a 'cleanup' -d 'remove VIPs and rules that an earlier run left on this machine, and nothing else. systemd runs this after a stop'
complete -c kube-vip -n '__fish_kube-vip_using_command node recover' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command node recover' -l config -s c -r -F -d 'the configuration of the running node, or its control socket. Default: the only node that runs on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command node recover' -l yes -d 'don\'t ask: you promise that the nodes without a connection are off, and will reach this one when they start'
complete -c kube-vip -n '__fish_kube-vip_using_command node drain' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command node drain' -l config -s c -r -F -d 'the configuration of the running node, or its control socket. Default: the only node that runs on this machine'
complete -c kube-vip -n '__fish_kube-vip_using_command node cleanup' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command node cleanup' -l config -s c -r -F -d 'the configuration of that run. Default: /etc/kube-vip/config.yaml'
complete -c kube-vip -n '__fish_kube-vip_using_command sample' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command sample' -f -a 'config' -d 'print a configuration to edit. Flags set values in it'
complete -c kube-vip -n '__fish_kube-vip_using_command sample' -f -a 'manifest' -d 'print a manifest that runs kube-vip in Kubernetes: a static Pod, or a DaemonSet'
complete -c kube-vip -n '__fish_kube-vip_using_command sample' -f -a 'secret' -d 'create a random secret, which all nodes of a cluster share. Copy the file to all of them'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l vip -r -F -d 'the virtual IP, or several with commas between them'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l nodes -r -F -d 'all nodes, like pi1:192.168.0.11,pi2:192.168.0.12,nas:192.168.0.13:witness'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l interface -r -F -d 'the network interface for the virtual IP. Default: the one in its network'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l health-check -r -F -d 'a service that must work on the node with the virtual IP, like dns or kube-apiserver'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l services -r -F -d 'VIPs for Kubernetes Services, like 192.168.0.200-192.168.0.250'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l kubeconfig -r -F -d 'the credentials for Kubernetes; not needed in a Pod with a service account'
complete -c kube-vip -n '__fish_kube-vip_using_command sample config' -l set -r -F -d 'any other key of the configuration, like lease=3s or healthCheck.tcp=443'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l image -r -F -d 'the container image. Default: the image of this release'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l config -s c -r -F -d 'path of the configuration on the node, if no flag sets a key. Default: /etc/kube-vip/config.yaml'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l daemonset -d 'print a DaemonSet with its permissions, for `kubectl apply -f -`'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l rbac -d 'print only the permissions'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l vip -r -F -d 'the virtual IP, or several with commas between them'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l nodes -r -F -d 'all nodes, like pi1:192.168.0.11,pi2:192.168.0.12,nas:192.168.0.13:witness'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l interface -r -F -d 'the network interface for the virtual IP. Default: the one in its network'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l health-check -r -F -d 'a service that must work on the node with the virtual IP, like dns or kube-apiserver'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l services -r -F -d 'VIPs for Kubernetes Services, like 192.168.0.200-192.168.0.250'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l kubeconfig -r -F -d 'the credentials for Kubernetes; not needed in a Pod with a service account'
complete -c kube-vip -n '__fish_kube-vip_using_command sample manifest' -l set -r -F -d 'any other key of the configuration, like lease=3s or healthCheck.tcp=443'
complete -c kube-vip -n '__fish_kube-vip_using_command sample secret' -l help -d 'display usage information'
complete -c kube-vip -n '__fish_kube-vip_using_command import' -l help -d 'display usage information'
