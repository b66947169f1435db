"""How the Python library reads responses, against plain `http.client`. WIRE_EXAMPLES sets the number of random ones."""

import http.client
import io
import itertools
import os
import random
from types import SimpleNamespace

import pytest
from millpond._config import Endpoint
from millpond._wire import host_header, read_response, write_request

EXAMPLES = int(os.environ.get("WIRE_EXAMPLES", 500))
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


def generate(draw):
    """Returns a method, a valid response to it, and whether only the connection's end marks the end of that."""
    method, status = draw.choice(["GET"] * 9 + ["HEAD"]), draw.choice([200, 200, 201, 204, 304, 404, 503])
    body = b"".join(draw.choices([b"\r\n", b"0", b"\n", b"{}", OK, draw.randbytes(40)], k=draw.randrange(8)))
    headers = [(b"x-%d" % n, draw.choice([b"", b"a: b", b"caf\xe9 ", b"a\r\n b"])) for n in range(draw.randrange(3))]
    headers += draw.choice([[], [(b"connection", b"Close")], [(b"connection", b"keep-alive")], [(b"link", b"a")] * 2])
    framing = "none" if method == "HEAD" or status in (204, 304) else draw.choice(["length", "chunks", "close"])
    if framing == "length" or (framing != "close" and draw.random() < 0.3):
        headers += [(b"content-length", b"%d" % len(body))] * draw.choice([1, 1, 2])
    if framing == "chunks":
        headers.append((b"transfer-encoding", draw.choice([b"chunked", b"Chunked"])))
        forms = [b"%x\r\n%b\r\n", b"00%X\r\n%b\r\n", b"%x;a=b\r\n%b\r\n"]
        body = b"".join(draw.choice(forms) % (len(chunk), chunk) for chunk in split(body, draw))
        body += draw.choice([b"0\r\n\r\n", b"0\r\nsum: 1\r\n\r\n"])
    draw.shuffle(headers)
    lines = [b"HTTP/1.%d %d%b" % (draw.random() < 0.8, status, draw.choice([b"", b" ", b" Some Text"]))]
    lines += [draw.choice([name, name.title()]) + draw.choice([b":", b": ", b":\t"]) + text for name, text in headers]
    head = draw.choice([b"\r\n", b"\r\n", b"\n"]).join([*lines, b"", b""])
    interim = draw.choice([b"", b"", b"HTTP/1.1 100 Continue\r\n\r\n"])
    return method, interim + head + (b"" if framing == "none" else body), framing == "close"


def split(data, draw):
    source, size_max = io.BytesIO(data), draw.choice([2, 30, 1_000])
    return iter(lambda: source.read(draw.randint(1, size_max)), b"")


def read(blocks, method="GET"):
    blocks = iter(blocks)
    return read_response(method, lambda: next(blocks, b""))


def read_standard(data, method):
    response = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(data)), method=method)
    response.begin()
    headers = {name.lower(): response.getheader(name) for name in response.headers}
    return response.status, headers, response.read(), response.will_close


def test_a_valid_response_is_read_as_by_http_client_and_no_part_of_it_is_accepted():
    for seed in range(EXAMPLES):
        method, data, ends_by_closing = generate(draw := random.Random(seed))
        # The later reads find a head that is known.
        for blocks in ([data], [data], split(data, draw)):
            assert read(blocks, method) == read_standard(data, method), data
        if not ends_by_closing:
            # A read beyond the end, which would hang on a socket, raises StopIteration.
            read_response(method, split(data, draw).__next__)
            assert read([data + b"surplus"], method).is_last
            with pytest.raises(http.client.HTTPException):
                read(split(data[: draw.randrange(len(data))], draw), method)


def test_a_corrupt_response_is_refused_or_read_as_by_http_client():
    compared = 0
    for seed in range(3 * EXAMPLES):
        method, data, _ = generate(draw := random.Random(seed))
        at, inserted = draw.randrange(len(data)), bytes(draw.choices(b"\r\n \t:;,-+019af\0\xff", k=draw.randrange(3)))
        data = data[:at] + inserted + data[at + draw.randrange(3) :]
        try:
            received = read(split(data, draw), method)
        except http.client.HTTPException:
            continue
        assert received[:3] == read([data], method)[:3] == read_standard(data, method)[:3], data
        compared += 1
    assert compared > EXAMPLES / 2


@pytest.mark.parametrize(
    ("start", "repeated", "problem"),
    [
        (OK, b"x" * 999, "header line"),
        (OK, b"a: b\r\n", "more than 100 headers"),
        (CHUNKED, b"-1\r\n", "negative|IncompleteRead"),
        (CHUNKED, b"10\r\n0123456789abcdef\r\n", "more than 100000 bytes"),
        (OK + b"\r\n", b"x" * 999, "more than 100000 bytes"),
        (OK + b"Content-Length: %d\r\n\r\n" % 10**30, b"x" * 999, "more than 100000 bytes"),
    ],
    ids=itertools.count(),
)
def test_an_endless_response_is_refused(monkeypatch, start, repeated, problem):
    monkeypatch.setattr("millpond._wire.RESPONSE_BYTES_MAX", 100_000)
    with pytest.raises(http.client.HTTPException, match=problem):
        read(itertools.chain([start + repeated], itertools.repeat(repeated)))


def test_a_known_head_is_not_parsed_again_and_has_its_own_body(monkeypatch):
    monkeypatch.setattr("millpond._wire._known_heads", {})
    head = OK + b"Content-Length: 2\r\n\r\n"
    assert [read(blocks).body for blocks in ([head + b"ab"], [head + b"c", b"d"])] == [b"ab", b"cd"]
    assert read([head], "HEAD").body == b"" and read([head, b"ef"]).body == b"ef"
    monkeypatch.setattr("millpond._wire.HTTPResponse", None)
    assert read([head.replace(b": 2", b": 3") + b"g", b"hi"]) == (200, {"content-length": "3"}, b"ghi", False)


def test_a_request_names_its_host_and_keeps_text_out_of_its_headers():
    hosts = {"https://a": "a", "http://a:443/x": "a:443", "http://[::1]:7": "[::1]:7", "http://é.test": "xn--9ca.test"}
    assert {url: host_header(Endpoint.parse(url)) for url in hosts} == hosts
    for method, path in [("GET", "/v1/a b"), ("GET", "/v1/a\n"), ("GET", "/v1/é"), ("GET\r\nA:", "/v1/a")]:
        with pytest.raises((ValueError, http.client.InvalidURL)):
            write_request(method, "a", path, None, None)
