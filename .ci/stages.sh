# Runs stages, and reports them when the script ends. A stage that fails stops no other.
# The directory $work lasts until then.
# shellcheck shell=bash

work=$(mktemp -d /var/tmp/shoal-ci.XXXXXX)
chmod 755 "$work"
mkdir "$work/logs"
touch "$work/results"
running=

# stage NAME COMMAND... runs a command. Its own process group lets `finish` interrupt all that it has started.
stage() {
    local name=$1 log="$work/logs/$1" result=ok TIMEFORMAT='%0R %0U %0S' elapsed user system
    shift
    echo "--- $name"
    touch "$log"
    set -m
    (
        trap 'exit 130' INT # With a trap, this shell ends only after the command.
        { time "$@" >"$log" 2>&1; } 2>"$work/time" || exit 1
    ) </dev/null &
    running=$!
    set +m
    # With a pipe instead, a process that a test has left behind would keep the stage from ending.
    tail --lines=+1 --follow --sleep-interval=0.1 --pid="$running" "$log" &
    wait "$running" || result=FAILED
    wait $!
    running=
    read -r elapsed user system < <(tail --lines=1 "$work/time") # Bash reports a killed command there too.
    echo "$elapsed $((user + system)) $result $name" >>"$work/results"
    echo "--- $(row "$elapsed" $((user + system)) $result "$name")"
}

row() { printf '%3d:%02d %3d:%02d  %-6s  %s\n' $(($1 / 60)) $(($1 % 60)) $(($2 / 60)) $(($2 % 60)) "$3" "$4"; }

# The last line counts the tests that passed, and the stages that failed.
finish() {
    local failed=$(($? != 0)) passed=0 all_cpu=0 count elapsed cpu result name
    set +e
    if [[ $running ]]; then
        echo "--- interrupted: waiting for the stage to end. Press Ctrl-C again to kill it."
        trap 'kill -KILL -- "-$running" 2>/dev/null' INT TERM
        kill -INT -- "-$running" 2>/dev/null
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
