# shellcheck shell=bash disable=SC2034
# What the providers in this folder share. docs/reference/pools.md has their contract.

# The controller kills a call after 120 s. No attempt begins later than this.
LAST_ATTEMPT_S=70

# The controller shows only the last 300 characters.
fail() {
    echo "$*" >&2
    exit 1
}

# Sets $verb, $key and $options. The controller appends the first two to the options from the pool file.
read_call() {
    if [[ $# -ge 1 && ${!#} == list ]]; then
        verb=list key='' options=("${@:1:$#-1}")
    elif [[ $# -ge 2 && ${*:$#-1:1} =~ ^(create|delete)$ ]]; then
        verb=${*:$#-1:1} key=${!#} options=("${@:1:$#-2}")
        is_label_value "$key" || fail "\"$key\" is not the key of a server"
    else
        fail "usage: ${0##*/} OPTIONS create KEY | delete KEY | list. A controller runs this for a pool; see \`bellows pool --help\`"
    fi
    [[ -v BELLOWS_CLUSTER && -v BELLOWS_POOL && -v BELLOWS_STATE_FOLDER ]] ||
        fail "the variables of a pool are missing; a controller sets them when it runs this provider"
    pool=$BELLOWS_POOL cluster=$BELLOWS_CLUSTER
    # A cluster's name can be any text, and cannot be changed.
    is_label_value "$cluster" || cluster=$(printf %s "$cluster" | sha256sum | cut -c 1-16)
}

# This is Hetzner's rule. Such a value also has no special character for the filters and the shorthand syntax of `aws`.
is_label_value() {
    local LC_ALL=C
    [[ $1 =~ ^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$ ]]
}

# Moves the option $1 and its value from $options to the array $taken, as often as it occurs.
take_option() {
    local name=$1
    set -- "${options[@]}"
    options=() taken=()
    while (($#)); do
        case $1 in
        "$name"=*) taken+=("${1#*=}") ;;
        "$name")
            [[ $# -ge 2 && $2 != --* ]] || fail "$name needs a value; correct \`provider\` in the pool file"
            taken+=("$2")
            shift
            ;;
        *) options+=("$1") ;;
        esac
        shift
    done
}

require_option() {
    take_option "$1"
    ((${#taken[@]})) || fail "$1 is missing; add it to \`provider\` in the pool file, for example \`$1, $2\`"
}

refuse_options() {
    local name
    for name; do
        take_option "$name"
        ((${#taken[@]} == 0)) || fail "this provider sets $name itself; remove it from \`provider\` in the pool file"
    done
}

# Takes a program, and what to install for it.
require_program() {
    local path
    # Only some systems have the folder of snaps in the PATH of services.
    path=$(PATH=$PATH:/snap/bin command -v "$1") || fail "\`$1\` is not in the controller's PATH; on each controller, install $2"
    # Each command of a snap is a link to the program `snap`.
    [[ $(readlink -f "$path") != */snap ]] ||
        fail "\`$1\` is a snap, which needs capabilities that the controller's unit removes; on each controller, remove the snap and install $2"
}

# The leader chooses the pool for an app by the pool's architecture.
require_architecture() {
    [[ $BELLOWS_POOL_ARCHITECTURE == "$2" ]] || fail "the server type $1 is $2; set \`architecture: $2\` in the pool $pool"
}

# Fails before a server is rented that could never join. Takes the script, and the most bytes that the cloud accepts.
check_can_join() {
    local LC_ALL=C wanted=$BELLOWS_POOL_ARCHITECTURE
    [[ " $BELLOWS_ARCHITECTURES " == *" $wanted "* ]] ||
        fail "the leader has no executable for $wanted; copy Bellows for $wanted to $BELLOWS_STATE_FOLDER/executables/bellows-$wanted on each controller"
    [[ $BELLOWS_POOL_CONTROLLERS != 127.* ]] ||
        fail "a new server cannot reach the controller at $BELLOWS_POOL_CONTROLLERS; restart the controller with --advertise HOST"
    ((${#1} <= $2)) || fail "the start-up script has ${#1} bytes, and the cloud accepts $2; give the pool fewer labels"
}

# Runs a command for at most $1 seconds, and sets $output and $error. A command that takes longer counts as a passing error.
attempt() {
    local seconds=$1 errors status=0
    shift
    errors=$(mktemp)
    # Without --foreground, the command would leave the process group that the controller kills.
    output=$(timeout --foreground "$seconds" "$@" 2>"$errors") || status=$?
    error=$(<"$errors")
    rm -f "$errors"
    ((status != 124)) || error="timeout: $1 has not finished within $seconds s. The API is slow, or its rate limit is used up"
    return "$status"
}

# Repeats a function that uses `attempt` while its error matches $PASSING_ERRORS.
with_retries() {
    local pause=1
    until "$@"; do
        [[ $error =~ ^timeout:|$PASSING_ERRORS ]] && ((SECONDS + pause < LAST_ATTEMPT_S)) || return 1
        # The random part separates calls that began together.
        sleep "$((pause - 1)).$((RANDOM % 10))"
        pause=$((pause < 8 ? pause * 2 : pause))
    done
}
