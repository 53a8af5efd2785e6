# Creates the database at the first start, with two roles that share their rights.
set -eu
export PGDATA=/data/db
for folder in /usr/lib/postgresql/*/bin; do PATH=$folder:$PATH; done
if [ ! -d $PGDATA ]; then
    login=$(cat /run/secrets/db-login)
    rm -rf /data/new
    initdb -A trust /data/new
    echo 'host all all all scram-sha-256' >> /data/new/pg_hba.conf
    postgres --single -D /data/new postgres <<END
create role blue login password \$text\$${login#*:}\$text\$;
create role green login in role blue;
create table visits (at timestamptz default now());
grant all on visits to blue;
END
    mv /data/new $PGDATA
fi
exec postgres -h 0.0.0.0 -k /tmp -c shared_buffers=16MB
