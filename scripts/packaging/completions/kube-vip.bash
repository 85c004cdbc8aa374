# Completions of kube-vip; written by a test: BLESS=1 scripts/test completions
_kube_vip() {
    local words='init join install uninstall start status check reload handover drill cordon uncordon node sample import'
    case "${COMP_WORDS[*]:1:COMP_CWORD-1} " in
    'init '*) words='--vip --nodes --interface --health-check --services --kubeconfig --set --help' ;;
    'join '*) words='--witness --help' ;;
    'install '*) words='--config --help' ;;
    'uninstall '*) words='--purge --help' ;;
    'start '*) words='--config --log --vip --nodes --interface --health-check --services --kubeconfig --set --help' ;;
    'status '*) words='--config --json --holder --ready --help' ;;
    'check '*) words='--config --here --help' ;;
    'reload '*) words='--config --help' ;;
    'handover '*) words='--config --to --help' ;;
    'drill '*) words='--config --port --help' ;;
    'cordon '*) words='--config --force --help' ;;
    'uncordon '*) words='--config --help' ;;
    'node recover '*) words='--config --yes --help' ;;
    'node drain '*) words='--config --help' ;;
    'node cleanup '*) words='--config --help' ;;
    'node '*) words='recover drain cleanup' ;;
    'sample config '*) words='--vip --nodes --interface --health-check --services --kubeconfig --set --help' ;;
    'sample manifest '*) words='--image --config --daemonset --rbac --vip --nodes --interface --health-check --services --kubeconfig --set --help' ;;
    'sample secret '*) words='--help' ;;
    'sample '*) words='config manifest secret' ;;
    'import '*) words='--help' ;;
    esac
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "${COMP_WORDS[COMP_CWORD]}")
}
complete -o default -F _kube_vip kube-vip
