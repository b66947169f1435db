"""Configures a broker by variables: its settings, its first token, its port and its user."""

import json
import os
import secrets
import subprocess
import tomllib

import pytest
import requests

from harness import SMALL_FILES, wait_until
from programs import DEPLOY, run, status

BINARY = os.environ["MILLPOND_BINARY"]
IMAGE = ["--config", str(DEPLOY / "docker/millpond.toml")]
SMALL = {
    f"MILLPOND_BROKER_{section}_{name}".upper(): value
    for section, values in tomllib.loads(SMALL_FILES).items()
    for name, value in values.items()
}
URL = "http://127.0.0.1:7480"


def new_token():
    return f"mp_{secrets.token_urlsafe(32)}"


def named(**settings):
    return {f"MILLPOND_BROKER_{name.upper()}": value for name, value in settings.items()}


def serve(env, *words):
    return subprocess.run([BINARY, "serve", *words], env=env, capture_output=True, text=True, timeout=60)


def settings(env, *words):
    done = serve(env, "--print-config", "--output=json", *words)
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)


def accepts(token):
    return status(f"{URL}/v1/whoami", headers={"Authorization": f"Bearer {token}"}) == 200


@pytest.fixture
def start(programs, tmp_path):
    """A function that starts a broker with the image's configuration, and returns its log so far."""

    def start(env, *words):
        env = SMALL | named(data=str(tmp_path / "data"), api_tls="off") | env
        programs.start("broker", [BINARY, "serve", *IMAGE, *words], env=env)
        wait_until(lambda: status(f"{URL}/ready") == 200, 120)
        return programs.log("broker")

    return start


def test_variables_have_the_effect_of_the_file(tmp_path):
    file = tmp_path / "millpond.toml"
    file.write_text("""
        data = "123"
        http = false
        require_tokens = true
        tls.names = ["a.example", "10.0.0.7"]
        log.mmap = true
        api = { listen = "[::]:1", sqs_account = "111111111111", allowed_hosts = ["b.example"] }
        backup.keep_ms = "7d"
        traces.sample_ratio = 0.5
        push = { allow = ["https://c.example"], origins."https://c.example".ca = "ca.pem" }
    """)
    env = named(
        data="123",
        http="false",
        require_tokens="true",
        tls_names="a.example, 10.0.0.7",
        log_mmap="true",
        api_listen="[::]:1",
        api_sqs_account="111111111111",
        api_allowed_hosts='["b.example"]',
        backup_keep_ms="7d\n",
        backup_lag_ms="",
        traces_sample_ratio="0.5",
        push_allow="https://c.example",
        push_origins='{ "https://c.example" = { ca = "ca.pem" } }',
    )
    assert settings(env) == settings({}, "--config", str(file))


def test_a_variable_overrides_the_file_and_a_flag_overrides_both(tmp_path):
    file = tmp_path / "millpond.toml"
    # The file is not valid by itself.
    file.write_text('read_threads = 3\nlisten = ":1"\n[tls]\ncert = "cert.pem"')
    env = named(read_threads="4", listen=":2", tls_key="key.pem", data="/chosen") | {"MILLPOND_DATA": "/image"}
    found = settings(env, "--config", str(file), "--listen", ":3")
    assert [found[key] for key in ("read_threads", "listen", "data")] == [4, "0.0.0.0:3", "/chosen"]
    assert found["tls"] == {"cert": "cert.pem", "key": "key.pem", "names": []}
    assert settings(env, "--config", str(file), "--data", "/flag")["data"] == "/flag"
    assert settings(named(api_listen="off"))["api"]["listen"] == "off"
    assert settings(named(listen=":2"))["api"]["listen"] == "off"


@pytest.mark.parametrize("quote", ['"', "'"])
def test_quotes_around_a_value_are_ignored(quote):
    env = named(data="/chosen", log_mmap="true", tls_names="a.example,b.example", backup_to="")
    env |= named(admin_token=new_token()) | {"PORT": "10000"}
    assert settings({name: f"{quote}{value}{quote}\n" for name, value in env.items()}, *IMAGE) == settings(env, *IMAGE)


def test_a_pasted_private_key_is_refused_and_not_shown():
    key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----"
    done = serve(named(tls_cert=__file__, tls_key=key), "--check-config")
    assert done.returncode == 1 and "MILLPOND_BROKER_TLS_KEY" in done.stderr
    assert "c2VjcmV0" not in done.stdout + done.stderr


@pytest.mark.parametrize("mode", ["--check-config", "--print-config"])
@pytest.mark.parametrize(
    "name", ["cluster_secret_file", "cluster_first_token_file", "alerts_webhook_url_file", "traces_headers_file"]
)
def test_a_secret_in_place_of_its_file_is_refused_and_not_shown(name, mode):
    secret = secrets.token_hex(32)
    done = serve(named(**{name: secret}), mode)
    assert secret not in done.stdout + done.stderr
    assert done.returncode == 1 and f"MILLPOND_BROKER_{name.upper()}" in done.stderr and "not its text" in done.stderr


def test_the_variables_of_clients_and_of_kubernetes_change_nothing():
    env = {"MILLPOND_API": "http://a:1", "MILLPOND_CLUSTER_FIRST_TOKEN_FILE": "/token", "PORT": "1"}
    env |= {"MILLPOND_TOKEN": new_token(), "MILLPOND_URL": f"https://{new_token()}@a"}
    for service in ("MILLPOND", "MILLPOND_API", "MILLPOND_HTTP", "MILLPOND_BROKER", "MILLPOND_BROKER_API"):
        links = {"SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "1", "SERVICE_PORT_API": "1", "PORT": "tcp://10.0.0.1:1"}
        links |= {f"PORT_1_TCP{part}": "1" for part in ("", "_PROTO", "_PORT", "_ADDR")}
        env |= {f"{service}_{name}": value for name, value in links.items()}
    assert settings(env) == settings({})


@pytest.mark.parametrize("mode", ["--check-config", "--print-config"])
def test_a_misspelled_variable_is_reported_without_its_value(mode):
    token = new_token()
    done = serve(named(admin_tokn=token, memory_budget="1GiB", api_port="1"), mode)
    assert done.returncode == 0 and token not in done.stdout + done.stderr
    assert "ADMIN_TOKN names no setting, and is ignored; did you mean MILLPOND_BROKER_ADMIN_TOKEN?" in done.stderr
    assert "did you mean MILLPOND_BROKER_MEMORY_BUDGET_BYTES?" in done.stderr
    assert "MILLPOND_BROKER_API_PORT names no setting" in done.stderr


@pytest.mark.parametrize(("name", "meant"), [("token", "ADMIN_TOKEN"), ("secret_file", "CLUSTER_SECRET_FILE")])
def test_a_variable_that_lacks_its_first_words_gets_the_whole_name(name, meant):
    assert f"did you mean MILLPOND_BROKER_{meant}?" in serve(named(**{name: "x"}), "--check-config").stderr


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("read_threads", "65", "must be from 1 to 64"),
        ("log_mmap", "maybe", "expected a boolean"),
        ("api_tls", "none", "`proxy`"),
        ("process_user", "millpond", "IDs of a user and a group"),
        ("tls_cert", "\udcff", "UTF-8"),
        ("first_token", new_token(), "set MILLPOND_BROKER_ADMIN_TOKEN"),
        ("admin_token", "hunter2", "46 characters"),
        ("admin_token", "mp_" + "A" * 43, "too easy to guess"),
        ("admin_token", "mp_" + "changeme" * 5 + "000", "too easy to guess"),
        ("admin_token", "mp_ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopw", "too easy to guess"),
    ],
    ids=lambda value: ascii(value)[:4],
)
def test_a_bad_value_is_refused_before_anything_is_written(name, value, reason, tmp_path):
    done = serve(named(**{name: value}), "--data", str(tmp_path / "data"))
    assert done.returncode == 1 and reason in done.stderr and f"MILLPOND_BROKER_{name.upper()}" in done.stderr
    assert "token" not in name or value not in done.stderr
    assert not (tmp_path / "data").exists()


def test_only_the_images_configuration_follows_port():
    def ports(env, *words):
        found = settings(env, *words)
        return found["api"]["listen"], found["http"]

    assert ports({"PORT": "10000"}, *IMAGE) == ("[::]:10000", "[::]:8080")
    assert ports({"PORT": "8080"}, *IMAGE) == ("[::]:8080", "off")
    assert ports({"PORT": "8080"} | named(api_listen=":1"), *IMAGE) == ("0.0.0.0:1", "[::]:8080")
    assert ports({"PORT": "8080"}, *IMAGE, "--api", ":1") == ("0.0.0.0:1", "[::]:8080")
    assert "PORT, which must hold a port" in serve({"PORT": "http"}, *IMAGE, "--check-config").stderr


def test_the_default_budget_fits_a_small_virtual_machine(tmp_path):
    (tmp_path / "meminfo").write_text("MemTotal:         471040 kB\nMemFree:          400000 kB\n")
    script = 'mount --bind meminfo /proc/meminfo; "$0" serve --print-config'
    assert 'budget_bytes = "345MiB"' in run("unshare", "--mount", "sh", "-ec", script, BINARY, cwd=tmp_path)


def test_the_image_starts_on_a_kernel_without_ipv6(start, tmp_path):
    source, library = tmp_path / "ipv4.c", tmp_path / "ipv4.so"
    source.write_text("""
        #include <errno.h>
        #include <sys/socket.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int socket(int domain, int type, int protocol) {
            return domain == AF_INET6 ? (errno = EAFNOSUPPORT, -1) : syscall(SYS_socket, domain, type, protocol);
        }
    """)
    run("cc", "-shared", "-fPIC", "-o", library, source)
    start({"LD_PRELOAD": str(library)})
    assert status("http://[::1]:7480/ready") is None


@pytest.mark.parametrize("source", ["variable", "file"])
def test_the_chosen_token_applies_once_and_is_never_shown(source, start, programs, tmp_path):
    token, file = new_token(), tmp_path / "token"
    file.write_text(f"{token}\n")
    env, words = (named(admin_token=token), []) if source == "variable" else ({}, ["--first-token-file", str(file)])
    # A first start that fails must not use up the directory.
    failed = serve(SMALL | named(data=str(tmp_path / "data"), require_tokens="true"))
    assert "there is no token" in failed.stderr
    marker = tmp_path / "data/first-start"
    assert marker.exists()
    assert token not in serve(env, "--print-config", *words).stdout
    start(env, *words)
    assert accepts(token)

    def call(method, path, token):
        headers = {"Authorization": f"Bearer {token}"}
        return requests.request(method, f"{URL}/v1/{path}", headers=headers, timeout=30)

    other = call("PUT", "tokens/other", token).json()["token"]
    assert call("DELETE", "tokens/admin", other).ok
    programs.kill("broker")
    if source == "variable":
        # This is what copying the data into the directory of a failed first start leaves.
        marker.touch()
    start(env, *words)
    wait_until(lambda: "only to an empty data directory" in programs.log("broker"))
    assert (accepts(token), accepts(other)) == (False, True)
    assert "mp_" not in programs.log("broker")
    audit = "".join(path.read_text() for path in (tmp_path / "data/audit").iterdir())
    assert '"127.0.0.1:' in audit and token not in audit


def test_a_cluster_is_founded_with_the_chosen_token(start, tmp_path):
    token, secret = new_token(), tmp_path / "secret"
    secret.write_text(secrets.token_hex(32))
    member = {"cluster_seeds": "127.0.0.1", "cluster_advertise": "127.0.0.1", "cluster_peer_advertise": "127.0.0.1"}
    start(named(admin_token=token, cluster_secret_file=str(secret), **member))
    assert accepts(token) and not (tmp_path / "data/first-token").exists()


def test_root_hands_over_the_data_directory_but_follows_no_link(image, programs):
    container, data = image.container(SMALL), image.settings["VOLUME"]
    volume, outside = image.root.parent / "volume", image.root.parent / "outside"
    for directory in (volume / "old/deep", outside):
        directory.mkdir(parents=True)
        (directory / "file").touch()
    volume.chmod(0o700)
    (volume / "to-directory").symlink_to("/outside")
    (volume / "old/to-file").symlink_to("/outside/file")
    (volume / "hard-link").hardlink_to(outside / "file")
    container.mounts, container.writable = {data: volume, "/outside": outside}, {data, "/outside"}

    def fails():
        done = subprocess.run(command(), capture_output=True, text=True, timeout=60)
        assert done.returncode == 1
        return done.stderr

    def command():
        return container.command(image.words("ENTRYPOINT") + image.words("CMD"))

    assert "start the container as root" in fails()
    container.user = "0:0"
    programs.start("broker", command())
    wait_until(lambda: "listening on" in programs.log("broker"), 120)
    assert programs.stop("broker") == 0
    assert "it has another hard link" in programs.log("broker")
    assert {path.lstat().st_uid for path in (volume, volume / "old/deep/file", volume / "log")} == {10001}

    container.env["MILLPOND_BROKER_DATA"] = f"{data}/to-directory/"
    assert "a symbolic link that root does not own" in fails()
    assert {path.stat().st_uid for path in (outside, outside / "file")} == {0}
