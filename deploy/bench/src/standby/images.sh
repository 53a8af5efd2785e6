#!/bin/bash
# images.sh NAME FOLDER: builds FOLDER/image.tar, in the format of `docker save`, from Debian's packages. Installs nothing.
# FOLDER must be empty. Each HTTP app listens on port 8000, and has the pages / and /other.
set -euo pipefail
name=$1 work=$2
root=$work/root apt=$work/apt
# With an empty list of installed packages, apt downloads all dependencies.
options=(-qq -o Dir::State::status="$apt/status" -o Dir::Cache="$apt" -o APT::Sandbox::User=root)

unpack() { # PACKAGE...
    mkdir -p "$apt"/archives/partial "$root"/{usr/{bin,sbin,lib,lib64},tmp,proc,dev,run,etc,app}
    for folder in bin sbin lib lib64; do ln -s usr/$folder "$root/$folder"; done
    chmod 1777 "$root/tmp"
    : >"$apt/status"
    apt-get "${options[@]}" install -y --download-only --no-install-recommends dash coreutils "$@"
    for package in "$apt"/archives/*.deb; do
        dpkg-deb --fsys-tarfile "$package" |
            tar -x --keep-directory-symlink --exclude=./usr/share/{doc,man,locale} -C "$root"
    done
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n' >"$root/etc/passwd"
    printf 'root:x:0:\npostgres:x:999:\n' >"$root/etc/group"
}

program() { # NAME; the script's text is on stdin
    { printf '#!/bin/sh\nset -e\ncd /app\n'; cat; } >"$root/app/$1"
    chmod 755 "$root/app/$1"
}

build_node() {
    unpack nodejs node-express node-ejs
    cat >"$root/app/app.js" <<'JS'
const app = require('express')(), crypto = require('crypto');
const page = require('ejs').compile('<ul><% for (let i = 0; i < 50; i++) { %><li><%= "row " + i %></li><% } %></ul>');
app.get('/', (request, response) => response.send(page()));
app.get('/other', (request, response) => response.json({id: crypto.randomUUID(), at: new Date().toUTCString()}));
app.listen(8000);
JS
    program run <<<'exec node app.js'
}

build_django() {
    unpack python3-django python3-psycopg2 gunicorn tzdata
    chroot "$root" python3 -m django startproject shop /app
    cat >>"$root/app/shop/settings.py" <<'PY'
DEBUG = False
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS += ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "HOST": "db", "NAME": "postgres", "USER": "postgres",
                         "CONN_MAX_AGE": None}}
PY
    cat >"$root/app/shop/models.py" <<'PY'
from django.db import models

class Product(models.Model):
    name = models.TextField()
PY
    mkdir "$root/app/shop/templates"
    echo '<ul>{% for product in products %}<li>{{ product.name }}</li>{% endfor %}</ul>' >"$root/app/shop/templates/list.html"
    cat >>"$root/app/shop/urls.py" <<'PY'
from django.shortcuts import render
from shop.models import Product

def products(request):
    return render(request, "list.html", {"products": Product.objects.order_by("id")[:50]})

urlpatterns += [path("", products), path("other", admin.site.login)]
PY
    find "$root" -name '*.po' -delete
    # An installation does this too. Without the compiled files, a start takes three times the CPU.
    chroot "$root" sh -c 'python3 -m compileall -q /usr/lib/python3* /app'
    program run <<<'exec gunicorn --bind 0.0.0.0:8000 --workers 2 "$@" shop.wsgi'
}

build_tomcat() {
    unpack tomcat10-common default-jre-headless
    # Only the configuration is needed from this package. Its dependencies include systemd.
    (cd "$apt" && apt-get "${options[@]}" download tomcat10 && dpkg-deb -x tomcat10_*.deb server)
    local base=$root/app/small home=/usr/share/tomcat10 java
    local pages=$base/webapps/ROOT
    mkdir -p "$base"/{conf,logs,work} "$pages/WEB-INF"
    cp "$apt/server$home"/etc/* "$base/conf/"
    sed -i 's/port="8080"/port="8000"/' "$base/conf/server.xml"
    echo '<%@ page session="false" %><ul><% for (int i = 0; i < 50; i++) { %><li>row <%= i %></li><% } %></ul>' >"$pages/index.jsp"
    echo '{"id": "<%= java.util.UUID.randomUUID() %>", "session": "<%= session.getId() %>"}' >"$pages/other.jsp"
    local other='<servlet><servlet-name>other</servlet-name><jsp-file>/other.jsp</jsp-file></servlet>
<servlet-mapping><servlet-name>other</servlet-name><url-pattern>/other</url-pattern></servlet-mapping>'
    echo "<web-app>$other</web-app>" >"$pages/WEB-INF/web.xml"

    cp -a "$base" "$root/app/large"
    pages=$root/app/large/webapps/ROOT
    # Live objects fill four fifths of the heap, which leaves the collector room to work. Half of each is random, so zram halves them.
    cat >"$pages/fill.jsp" <<'JSP'
<%! static final byte[][] CACHE = new byte[800_000][];
public void jspInit() {
    java.util.Random random = new java.util.Random(1);
    byte[] half = new byte[512];
    for (int i = 0; i < CACHE.length; i++) { random.nextBytes(half); CACHE[i] = java.util.Arrays.copyOf(half, 1024); }
} %>
JSP
    echo "<web-app>$other<servlet><servlet-name>fill</servlet-name><jsp-file>/fill.jsp</jsp-file>
<load-on-startup>1</load-on-startup></servlet></web-app>" >"$pages/WEB-INF/web.xml"

    java=$(cd "$root" && find usr/lib/jvm -type f -path '*/bin/java')
    local start="-cp $home/bin/bootstrap.jar:$home/bin/tomcat-juli.jar -Dcatalina.home=$home org.apache.catalina.startup.Bootstrap start"
    program run <<<"exec /$java -Dcatalina.base=/app/small $start"
    program run-large <<<"exec /$java -Xms1g -Xmx1g -XX:+UseG1GC -XX:+AlwaysPreTouch -Dcatalina.base=/app/large $start"
}

build_postgres() {
    unpack postgresql libc-bin
    # Only the compiler for large queries needs these libraries, which are half of the image.
    rm -f "$root"/usr/lib/*/{libLLVM,libz3}*
    program run <<'SH'
export PGDATA=/tmp/data PATH=$(echo /usr/lib/postgresql/*/bin):/usr/bin
initdb --auth trust --no-sync --encoding UTF8 --locale C
echo host all all all trust >>$PGDATA/pg_hba.conf
echo "create table shop_product as select id, 'product ' || id as name from generate_series(1, 50) id" | postgres --single postgres
exec postgres -h 0.0.0.0 -k /tmp -c jit=off -c shared_buffers=16MB "$@"
SH
}

build_queue() {
    unpack redis-server python3-rq
    cat >"$root/app/tasks.py" <<'PY'
import time, rq

def work(number):
    redis = rq.get_current_job().connection
    redis.incr("started")
    time.sleep(0.5)
    redis.sadd("done", number)
PY
    cat >"$root/app/produce.py" <<'PY'
import signal, sys, redis, rq

queue = rq.Queue("jobs", connection=redis.Redis("queue"))
queue.enqueue_many([queue.prepare_data("tasks.work", (number,)) for number in range(int(sys.argv[1]))])
signal.pause()
PY
    chroot "$root" sh -c 'python3 -m compileall -q /usr/lib/python3* /app'
    program worker <<<'exec rq worker --url redis://queue jobs'
    program produce <<<'exec python3 produce.py "$@"'
}

"build_$name"
cd "$work"
tar -C "$root" -cf layer.tar .
cat >config.json <<JSON
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Env": ["PATH=/usr/bin:/usr/sbin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d ' ' -f 1)"]}}
JSON
echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name:latest\"], \"Layers\": [\"layer.tar\"]}]" >manifest.json
tar -cf image.tar manifest.json config.json layer.tar
