_kube-vip() {
    local i cur prev opts cmds
    COMPREPLY=()
    cur="${COMP_WORDS[COMP_CWORD]}"
    if [[ $COMP_CWORD -ge 1 ]]; then
        prev="${COMP_WORDS[COMP_CWORD-1]}"
    else
        prev=""
    fi
    cmd=""
    opts=""

    for i in ${COMP_WORDS[@]}; do
        case "${i}" in
            kube-vip | */kube-vip)
                cmd="kube-vip"
                ;;
            init)
                cmd="kube-vip_init"
                ;;
            join)
                cmd="kube-vip_join"
                ;;
            install)
                cmd="kube-vip_install"
                ;;
            uninstall)
                cmd="kube-vip_uninstall"
                ;;
            start)
                cmd="kube-vip_start"
                ;;
            status)
                cmd="kube-vip_status"
                ;;
            check)
                cmd="kube-vip_check"
                ;;
            reload)
                cmd="kube-vip_reload"
                ;;
            handover)
                cmd="kube-vip_handover"
                ;;
            drill)
                cmd="kube-vip_drill"
                ;;
            cordon)
                cmd="kube-vip_cordon"
                ;;
            uncordon)
                cmd="kube-vip_uncordon"
                ;;
            node)
                cmd="kube-vip_node"
                ;;
            recover)
                cmd="kube-vip_node_recover"
                ;;
            drain)
                cmd="kube-vip_node_drain"
                ;;
            cleanup)
                cmd="kube-vip_node_cleanup"
                ;;
            sample)
                cmd="kube-vip_sample"
                ;;
            config)
                cmd="kube-vip_sample_config"
                ;;
            manifest)
                cmd="kube-vip_sample_manifest"
                ;;
            secret)
                cmd="kube-vip_sample_secret"
                ;;
            import)
                cmd="kube-vip_import"
                ;;
        esac
    done

    case "${cmd}" in
        kube-vip)
            opts="--help"
            cmds="init join install uninstall start status check reload handover drill cordon uncordon node sample import"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_init)
            opts="--help --vip --nodes --interface --health-check --services --kubeconfig --set"
            case "${prev}" in
                --vip)
                    COMPREPLY=()
                    return 0
                    ;;
                --nodes)
                    COMPREPLY=()
                    return 0
                    ;;
                --interface)
                    COMPREPLY=()
                    return 0
                    ;;
                --health-check)
                    COMPREPLY=()
                    return 0
                    ;;
                --services)
                    COMPREPLY=()
                    return 0
                    ;;
                --kubeconfig)
                    COMPREPLY=()
                    return 0
                    ;;
                --set)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_join)
            opts="--help --witness"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_install)
            opts="--help --config -c"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_uninstall)
            opts="--help --purge"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_start)
            opts="--help --config -c --log --vip --nodes --interface --health-check --services --kubeconfig --set"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                --log)
                    COMPREPLY=()
                    return 0
                    ;;
                --vip)
                    COMPREPLY=()
                    return 0
                    ;;
                --nodes)
                    COMPREPLY=()
                    return 0
                    ;;
                --interface)
                    COMPREPLY=()
                    return 0
                    ;;
                --health-check)
                    COMPREPLY=()
                    return 0
                    ;;
                --services)
                    COMPREPLY=()
                    return 0
                    ;;
                --kubeconfig)
                    COMPREPLY=()
                    return 0
                    ;;
                --set)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_status)
            opts="--help --config -c --json --holder --ready"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_check)
            opts="--help --config -c --here"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_reload)
            opts="--help --config -c"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_handover)
            opts="--help --config -c --to"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                --to)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_drill)
            opts="--help --config -c --port"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                --port)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_cordon)
            opts="--help --config -c --backend --close --force"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                --backend)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_uncordon)
            opts="--help --config -c --backend"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                --backend)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_node)
            opts="--help"
            cmds="recover drain cleanup"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_node_recover)
            opts="--help --config -c --yes"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_node_drain)
            opts="--help --config -c"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_node_cleanup)
            opts="--help --config -c"
            case "${prev}" in
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_sample)
            opts="--help"
            cmds="config manifest secret"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_sample_config)
            opts="--help --vip --nodes --interface --health-check --services --kubeconfig --set"
            case "${prev}" in
                --vip)
                    COMPREPLY=()
                    return 0
                    ;;
                --nodes)
                    COMPREPLY=()
                    return 0
                    ;;
                --interface)
                    COMPREPLY=()
                    return 0
                    ;;
                --health-check)
                    COMPREPLY=()
                    return 0
                    ;;
                --services)
                    COMPREPLY=()
                    return 0
                    ;;
                --kubeconfig)
                    COMPREPLY=()
                    return 0
                    ;;
                --set)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_sample_manifest)
            opts="--help --image --config -c --daemonset --rbac --vip --nodes --interface --health-check --services --kubeconfig --set"
            case "${prev}" in
                --image)
                    COMPREPLY=()
                    return 0
                    ;;
                --config | -c)
                    COMPREPLY=()
                    return 0
                    ;;
                --vip)
                    COMPREPLY=()
                    return 0
                    ;;
                --nodes)
                    COMPREPLY=()
                    return 0
                    ;;
                --interface)
                    COMPREPLY=()
                    return 0
                    ;;
                --health-check)
                    COMPREPLY=()
                    return 0
                    ;;
                --services)
                    COMPREPLY=()
                    return 0
                    ;;
                --kubeconfig)
                    COMPREPLY=()
                    return 0
                    ;;
                --set)
                    COMPREPLY=()
                    return 0
                    ;;
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_sample_secret)
            opts="--help"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
        kube-vip_import)
            opts="--help"
            case "${prev}" in
                *)
                    COMPREPLY=( $(compgen -W "${opts} ${cmds}" -- "${cur}") )
                    return 0
                    ;;
            esac
            ;;
    esac
}

complete -F _kube-vip -o bashdefault -o default kube-vip
