# Runs stages in parallel lanes, and reports them when the script ends. A stage that fails stops no other.
# The directory $work lasts until then.
# shellcheck shell=bash

work=$(mktemp -d /var/tmp/shoal-ci.XXXXXX)
chmod 755 "$work"
mkdir "$work/logs"
touch "$work/results"
lanes=()

# stage NAME COMMAND... runs a command, and prints its output in one piece when it has ended.
stage() {
    local name=$1 log="$work/logs/$1" result=ok TIMEFORMAT='%0R %0U %0S' elapsed user system
    shift
    echo "--- $name has begun; its output is in $log"
    { time "$@" >"$log" 2>&1 3>&-; } 2>"$log.time" || result=FAILED
    read -r elapsed user system < <(tail --lines=1 "$log.time") # Bash reports a killed command there too.
    echo "$elapsed $((user + system)) $result $name" >>"$work/results"
    echo "--- $(row "$elapsed" $((user + system)) $result "$name")" >>"$log"
    flock "$work/logs" cat "$log"
}

# lane COMMAND... starts a command in the background. Its own process group lets `finish` interrupt all that it runs.
lane() {
    set -m
    (
        trap 'cat "${log:-/dev/null}" >&3; exit 130' INT # The output of the current stage shows where it was.
        "$@"
    ) </dev/null 3>&1 &
    set +m
    lanes+=($!)
}

# Waits for all lanes. One that breaks off outside a stage has left stages out, so that is a failure too.
join_lanes() {
    local pid
    for pid in "${lanes[@]}"; do
        wait "$pid" || echo "0 0 FAILED a lane broke off" >>"$work/results"
    done
    lanes=()
}

row() { printf '%3d:%02d %3d:%02d  %-6s  %s\n' $(($1 / 60)) $(($1 % 60)) $(($2 / 60)) $(($2 % 60)) "$3" "$4"; }

# The last line counts the tests that passed, and the stages that failed.
finish() {
    local failed=$(($? != 0)) passed=0 all_cpu=0 count elapsed cpu result name
    set +e
    if ((${#lanes[@]})); then
        echo "--- interrupted: waiting for the stages to end. Press Ctrl-C again to kill them."
        trap 'kill -KILL -- "${lanes[@]/#/-}" 2>/dev/null' INT TERM
        kill -INT -- "${lanes[@]/#/-}" 2>/dev/null
        wait
    fi
    echo
    grep -rhE '^(FAILED|ERROR) ' "$work/logs"
    printf '%6s %6s\n' time CPU
    while read -r elapsed cpu result name; do
        row "$elapsed" "$cpu" "$result" "$name"
        all_cpu=$((all_cpu + cpu))
        [[ $result == ok ]] || failed=$((failed + 1))
    done <"$work/results"
    row "$SECONDS" "$all_cpu" "" "in all"
    for count in $(grep -rhoP '^=.* \K[0-9]+(?= passed.* in [0-9.]+s.*=$)' "$work/logs"); do
        passed=$((passed + count))
    done
    rm -rf "$work"
    echo "$passed passed, $failed failed"
    exit $((failed != 0))
}
trap finish EXIT
trap 'exit 130' HUP INT TERM
