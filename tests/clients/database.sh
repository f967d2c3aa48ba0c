#!/bin/sh
# database.sh sqlite|postgres [check]: a database in /data that commits all the time. See tests/src/database.rs.
set -eu
engine=$1
export PGDATA=/data/pg PGHOST=/tmp PGUSER=postgres

sql() {
    case $engine in
        sqlite) sqlite3 -bail -cmd '.timeout 60000' /data/db "$@" ;;
        postgres) psql -qAt -v ON_ERROR_STOP=1 ${1:+-c} "$@" ;;
    esac
}

as_postgres() {
    start-stop-daemon -S -c someone -p /nonexistent -x /bin/sh -- -c "exec $1"
}

# Prints "ok", the number of commits and the last commit.
if [ "${2:-}" = check ]; then
    case $engine in
        sqlite) sql 'pragma integrity_check' ;;
        postgres) sql "select 'ok' from pgbench_branches where bbalance = (select sum(abalance) from pgbench_accounts)
            and bbalance = (select coalesce(sum(delta), 0) from pgbench_history)" ;;
    esac
    sql 'select count(*), max(id) from commits'
    exit
fi

# A test keeps the task in its shutdown, still committing, for as long as /witness/hold exists.
stop() {
    while [ -e /witness/hold ]; do sleep 0.05; done
    [ "$engine" = sqlite ] || as_postgres 'pg_ctl stop -m fast'
    exit 0
}
trap stop TERM

if [ "$engine" = postgres ]; then
    chown someone /data
    wal=
    if [ -d /wal ]; then
        chown someone /wal
        wal='--waldir /wal/pg'
    fi
    [ -d $PGDATA ] || as_postgres "initdb -U postgres -A trust --no-sync --wal-segsize 1 $wal"
    # After a crash, the process ID in this file may be that of another process in the new container.
    rm -f $PGDATA/postmaster.pid
    as_postgres 'postgres -k /tmp -c listen_addresses= -c shared_buffers=16MB -c max_wal_size=16MB' &
    until pg_isready -q; do kill -0 $! || exit 1; sleep 0.1; done
    sql 'select from pgbench_branches' || pgbench -iq
    pgbench --no-vacuum --client 2 --rate 100 --time 86400 &
else
    sql 'pragma journal_mode = wal'
fi
sql 'create table if not exists commits (id integer primary key)'

# A container that is started again is another writer.
writer=$(hostname)+$(cut -c -8 /proc/sys/kernel/random/uuid)
while sleep 0.02; do
    echo "insert into commits select coalesce(max(id), 0) + 1 from commits; select max(id), '$writer' from commits;"
done | sql >>/witness/acknowledged &
wait $!
