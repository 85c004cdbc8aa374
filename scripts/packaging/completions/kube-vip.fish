# Completions of kube-vip; written by a test: BLESS=1 scripts/test completions
function __kube_vip
    set -l before (commandline -opc)
    set -l words init join install uninstall start status check reload handover drill cordon uncordon node sample import
    switch "$before[2..-1] "
        case 'init *'
            set words --vip --nodes --interface --health-check --services --kubeconfig --set --help
        case 'join *'
            set words --witness --help
        case 'install *'
            set words --config --help
        case 'uninstall *'
            set words --purge --help
        case 'start *'
            set words --config --log --vip --nodes --interface --health-check --services --kubeconfig --set --help
        case 'status *'
            set words --config --json --holder --ready --help
        case 'check *'
            set words --config --here --help
        case 'reload *'
            set words --config --help
        case 'handover *'
            set words --config --to --help
        case 'drill *'
            set words --config --port --help
        case 'cordon *'
            set words --config --force --help
        case 'uncordon *'
            set words --config --help
        case 'node recover *'
            set words --config --yes --help
        case 'node drain *'
            set words --config --help
        case 'node cleanup *'
            set words --config --help
        case 'node *'
            set words recover drain cleanup
        case 'sample config *'
            set words --vip --nodes --interface --health-check --services --kubeconfig --set --help
        case 'sample manifest *'
            set words --image --config --daemonset --rbac --vip --nodes --interface --health-check --services --kubeconfig --set --help
        case 'sample secret *'
            set words --help
        case 'sample *'
            set words config manifest secret
        case 'import *'
            set words --help
    end
    printf '%s\n' $words
end
complete -c kube-vip -a '(__kube_vip)'
