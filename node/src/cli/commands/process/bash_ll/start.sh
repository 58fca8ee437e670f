# Read by bash-ll: what bash does not find, fast runs.
exec @FD@<&-
unset BASH_ENV
case $- in *i*) [ -r ~/.bashrc ] && . ~/.bashrc ;; esac
_ssi_path=$PATH
PATH=/run/ssi/levelled # nothing is there
command_not_found_handle() {
    # What the user has added to PATH since stays in it.
    PATH=${PATH//\/run\/ssi\/levelled/$_ssi_path}
    export PATH
    exec /run/ssi/bin/fast "$@"
}
type() {
    local PATH=${PATH//\/run\/ssi\/levelled/$_ssi_path}
    builtin type "$@"
}
_ssi_commands() {
    local IFS=$'\n'
    COMPREPLY=($(PATH=$_ssi_path compgen -c -- "$2"))
}
complete -I -F _ssi_commands
