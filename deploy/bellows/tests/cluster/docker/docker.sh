# The commands of Docker Compose.

compose() { docker-compose $FLAGS "$@"; }
build_base() { docker build --quiet --tag box "$1"; }

up() { compose up --detach --build "$@" >&2; }
up_and_wait() { up --wait; }
stop() { compose stop >&2; }
start() { compose start >&2; }
down() { compose down "$@" >&2; }
restart() { compose restart "$1" >&2; }
remove_orphans() { up --remove-orphans; }

inside() { compose exec --no-TTY "$1" sh -c "$2" </dev/null; }
run_once() { compose run --rm --no-deps --no-TTY "$@" </dev/null; }
copy_into() { compose cp "$1" "$2:$3" >&2; }
copy_from() { compose cp "$1:$2" "$3" >&2; }
logs() { compose logs --no-log-prefix "$@"; }
services() { compose ps --services | sort; }
has_exited() { compose ps --status exited --services | grep -qx "$1"; }
clean_up() { down --volumes --remove-orphans --timeout 0; }
