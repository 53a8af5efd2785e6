# Functions for the scripts of the cases. docker.sh or bellows.sh adds the commands of one engine.

# see NAME COMMAND...: prints one observation, with the command's output on one line.
see() {
    local output status=0
    output=$("${@:2}" 2>/dev/null) || status=$?
    echo "$1: $(tr -s '\n\t ' ' ' <<<"$output" | sed 's/^ //; s/ $//')$( ((status == 0)) || echo '(fails)')"
}

# look SERVICE NAME SCRIPT: observes what a script prints inside a service.
look() { see "$2" inside "$1" "$3"; }

# Repeats a command until it succeeds. The case ends if it never does.
eventually() {
    local end=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "never: $*" && exit 1; }
        sleep 0.1
    done
}

# has_logged SERVICE TEXT [TIMES]
has_logged() { (($(times_logged "$1" "$2") >= ${3:-1})); }
times_logged() { logs "$1" | grep -c -- "$2" || true; }

# A client outside of the project.
get() { curl --silent --max-time 40 "http://$1"; }
