#!/usr/bin/env bash
# Each client's rehearsal installs the published package into an empty project, and runs the first
# example of its README against a sidecar. `rehearse` sources this file.
# shellcheck disable=SC2154 # It also sets `root` and `work`.

readme_example() {
  first_code_block <"$root/clients/$1/README.md"
}

# expect_lock COMMAND...: runs an example, and checks that it got a fencing token.
expect_lock() {
  if [ -z "${PAWL_SIDECAR:-}" ]; then
    tar -xzf "$FOLDER/pawl-$VERSION-linux-$ARCH.tar.gz" -C "$work" pawl-sidecar
  fi
  start_sidecar "${PAWL_SIDECAR:-$work/pawl-sidecar}"

  "$@" | tee "$work/output"
  grep -q 'with the token [1-9]' "$work/output" || fail "The example printed no fencing token"
}

rehearse_python() {
  start_package_registry
  PYPI_URL=$PACKAGES/pypi PYPI_TOKEN=$TOKEN "$root/scripts/publish" python

  python3 -m venv venv
  PATH=$PWD/venv/bin:$PATH
  # The local registry has only Pawl, so the dependency comes from the usual one.
  pip install --quiet httptools
  PIP_CONFIG_FILE=/dev/null PIP_INDEX_URL=$PACKAGES/pypi/simple run_documented Python

  readme_example python >main.py
  expect_lock python main.py
}

rehearse_typescript() {
  start_package_registry
  NPM_URL=$PACKAGES/npm/ NPM_TOKEN=$TOKEN "$root/scripts/publish" typescript

  echo '{}' >package.json
  printf '%s\n' "@pawl:registry=$PACKAGES/npm/" "cache=$work/npm" audit=false >.npmrc
  run_documented TypeScript

  readme_example typescript >main.mjs
  expect_lock node main.mjs
}

# A Go module's registry is its repository, so a local clone takes the place of GitHub.
rehearse_go() {
  git clone --quiet --bare --shared --no-tags "$root" "$work/pawl.git"
  GIT_REMOTE=$work/pawl.git "$root/scripts/publish" go

  export GIT_CONFIG_GLOBAL=$work/gitconfig
  git config --global "url.file://$work/pawl.git.insteadOf" https://github.com/pawl-dev/pawl
  export GOPRIVATE=github.com/pawl-dev GOPROXY=direct GOMODCACHE=$work/modules GOFLAGS=-modcacherw
  go mod init example
  run_documented Go

  cat >main.go <<END
package main
import ("context"; "fmt"; "time"; pawl "github.com/pawl-dev/pawl/clients/go")
func main() { if err := run(context.Background()); err != nil { panic(err) } }
func run(ctx context.Context) error {
$(readme_example go)
}
END
  expect_lock go run .
}

rehearse_rust() {
  start_package_registry
  export CARGO_HOME=$work/cargo CARGO_REGISTRIES_LOCAL_INDEX=sparse+$PACKAGES/cargo/
  CARGO_REGISTRY_DEFAULT=local CARGO_REGISTRIES_LOCAL_TOKEN="Bearer $TOKEN" \
    "$root/scripts/publish" rust

  cp "$root/rust-toolchain.toml" .
  cargo init --quiet --vcs none
  cargo add --quiet tokio --features macros,rt-multi-thread
  CARGO_REGISTRY_DEFAULT=local run_documented Rust

  readme_example rust >src/main.rs
  expect_lock cargo run --quiet
}

# The project depends on the adapters too, so all published artifacts must resolve.
write_java_project() {
  cat >pom.xml <<END
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>example</artifactId><version>1</version>
  <repositories><repository><id>rehearsal</id><url>$PACKAGES/maven</url></repository></repositories>
  <dependencies>
    $(sed -n '/^<dependency>/,/^<\/dependency>/p' "$root/clients/java/README.md")
  </dependencies>
</project>
END
  cat >Main.java <<END
$(readme_example java | grep '^import')
class Main {
  public static void main(String[] arguments) throws Exception {
    $(readme_example java | grep -v '^import')
  }
}
END
}

rehearse_java() {
  start_package_registry
  local gpg=(gpg --homedir "$work" --batch --quiet) jar=pawl-client-$VERSION.jar
  "${gpg[@]}" --passphrase '' --quick-generate-key pawl@example.org ed25519
  MAVEN_GPG_KEY=$("${gpg[@]}" --armor --export-secret-keys) MAVEN_LOGIN=pawl:$TOKEN \
    MAVEN_URL=$PACKAGES/maven "$root/scripts/publish" java

  write_java_project
  mvn --batch-mode --quiet "-Dmaven.repo.local=$work/maven" dependency:copy-dependencies
  curl --fail --silent --show-error "$PACKAGES/maven/dev/pawl/pawl-client/$VERSION/$jar.asc" |
    "${gpg[@]}" --verify - "target/dependency/$jar"

  expect_lock java -cp 'target/dependency/*' Main.java
}
