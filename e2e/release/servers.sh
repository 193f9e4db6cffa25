#!/usr/bin/env bash
# The servers of a rehearsal, which all listen on the loopback. `rehearse` sources this file.
# shellcheck disable=SC2154 # It also sets `work`.
server_ids=()

# Prints a port on which nothing listens. It is below the ephemeral range, so the kernel gives it to
# no other socket while its server starts.
free_port() {
  local port
  for port in $(shuf --input-range 11000-19999 --head-count 1000); do
    if ! (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
      echo "$port"
      return
    fi
  done
  fail 'There is no free port.'
}

# start_server URL COMMAND...: starts a server, and waits until it responds at the URL.
start_server() {
  local log=$work/${2##*/}.log deadline=$((SECONDS + 60))
  "${@:2}" >"$log" 2>&1 &
  server_ids+=($!)

  until curl --silent --max-time 5 --output /dev/null "$1"; do
    if ! kill -0 $! 2>/dev/null || [ "$SECONDS" -gt "$deadline" ]; then
      fail "$2 did not start:" "$(cat "$log")"
    fi
    sleep 0.2
  done
}

stop_servers() {
  kill "${server_ids[@]}" 2>/dev/null || true
  wait
}

# start_sidecar PROGRAM: sets the variables with which clients find the sidecar.
start_sidecar() {
  local address
  address=127.0.0.1:$(free_port)
  start_server "http://$address" "$1" --dev --listen "$address" --admin 127.0.0.1:0
  export PAWL_URL=http://$address PAWL_POLICY=rehearsal
}

# start_file_server DIRECTORY: takes the place of a GitHub release, and sets FILES to its URL.
start_file_server() {
  FILES=http://127.0.0.1:$(free_port)
  start_server "$FILES" python3 -m http.server --bind 127.0.0.1 --directory "$1" "${FILES##*:}"
}

# Sets REGISTRY.
start_image_registry() {
  local address
  address=127.0.0.1:$(free_port)
  cat >"$work/registry.yaml" <<END
version: 0.1
http: {addr: "$address"}
storage: {filesystem: {rootdirectory: "$work/registry"}}
END
  start_server "http://$address" docker-registry serve "$work/registry.yaml"
  export REGISTRY=$address/pawl
}

# Starts Gitea, which has registries for PyPI, npm, Maven and Cargo. Sets PACKAGES to their common
# URL, and TOKEN to the password of the user `pawl`, who may upload.
start_package_registry() {
  local port gitea=(gitea --work-path "$work/gitea" --config "$work/gitea.ini")
  port=$(free_port)
  mkdir "$work/gitea"
  cat >"$work/gitea.ini" <<END
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = $port
ROOT_URL = http://127.0.0.1:$port/
DISABLE_SSH = true
SSH_ROOT_PATH = $work/gitea/ssh
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[service]
DISABLE_REGISTRATION = true
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Error
END
  start_server "http://127.0.0.1:$port/api/healthz" "${gitea[@]}" web

  "${gitea[@]}" admin user create --username pawl --email pawl@example.org --random-password \
    --must-change-password=false >/dev/null
  # Log messages may precede the token.
  TOKEN=$("${gitea[@]}" admin user generate-access-token --username pawl --raw \
    --scopes write:package | tail -n 1)
  export TOKEN PACKAGES=http://127.0.0.1:$port/api/packages/pawl
}
