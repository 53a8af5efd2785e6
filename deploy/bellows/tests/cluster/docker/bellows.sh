# The commands of Bellows that the manual gives for those of Docker Compose.

bellows() { "$BELLOWS" "$@"; }
project() { basename "$PWD"; }
build_base() { bellows image build --quiet --tag box "$1"; }

# The notes are kept, because they must name each difference that affects a project.
up() { bellows apply ${FLAGS:--f .} --build "$@" >>notes 2>&1 || { cat notes >&2 && false; }; }
up_and_wait() { up --wait --timeout 60s; }
stop() { bellows project stop >&2; }
start() { bellows project start >&2; }
down() { bellows project rm "$@" >&2; }
restart() { bellows restart "$(project)-$1" --wait >&2; }
remove_orphans() { up --prune --wait; }

inside() { bellows exec "$(project)-$1" -- sh -c "$2" </dev/null; }
run_once() { bellows run --keep-entrypoint "$(project)-$1" -- "${@:2}" </dev/null; }
copy_into() { bellows cp "$1" "$(project)-$2:$3"; }
copy_from() { bellows cp "$(project)-$1:$2" "$3"; }
logs() { if (($#)); then bellows logs --all --no-prefix "$(project)-$1"; else bellows project logs --no-prefix; fi; }
services() { bellows apps -o json | jq -r --arg prefix "$(project)-" '.[] | select(.ready > 0).app | select(startswith($prefix))[$prefix | length:]' | sort; }
has_exited() { bellows apps -o json | jq -e --arg app "$(project)-$1" '.[] | select(.app == $app).reason.code == "exited"'; }
# The cluster ends with the test.
clean_up() { :; }
