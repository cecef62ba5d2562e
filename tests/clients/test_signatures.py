"""botocore signs every request that Mechi sends to a bucket again, and must get the same signature."""

import hashlib
import re
import subprocess
import threading
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, quote, unquote, urlsplit
from xml.sax.saxutils import escape

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from conftest import MECHI, WAIT_SECONDS

KEY_ID, SECRET, REGION = "key-of-the-test", "only+for/tests", "eu-north-1"
# The headers that come after the signature. S3 demands a signature only of `host` and `x-amz-*`.
UNSIGNED = {"accept", "authorization", "content-length"}
# A bucket that is addressed through the proxy, which is the same server.
VIRTUAL = {"AWS_ALLOW_HTTP": "true", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true"}
SETTINGS = {
    "plain": {},
    "session": {"AWS_SESSION_TOKEN": "t0ken/+=", "AWS_REQUEST_PAYER": "true"},
    "unsigned payload": {"AWS_UNSIGNED_PAYLOAD": "true", "AWS_CHECKSUM_ALGORITHM": "crc64nvme"},
    "kms": {"AWS_SERVER_SIDE_ENCRYPTION": "aws:kms", "AWS_SSE_KMS_KEY_ID": "k", "AWS_CHECKSUM_ALGORITHM": "sha256"},
    "own key": {"AWS_SERVER_SIDE_ENCRYPTION": "sse-c", "AWS_SSE_CUSTOMER_KEY_BASE64": b64encode(bytes(32)).decode()},
    "virtual host": VIRTUAL | {"AWS_ENDPOINT_URL": "http://S3.invalid:80"},
    "virtual host with a port": VIRTUAL | {"AWS_ENDPOINT_URL": "http://s3.invalid:9000"},
}


class Handler(BaseHTTPRequestHandler):
    """Keeps objects and notes each request. It throttles the first upload, so that one request is a repetition."""

    def serve(self):
        url, objects = urlsplit(self.path), self.server.objects
        query = dict(parse_qsl(url.query))
        key = unquote(url.path).removeprefix("/b/").removeprefix("/")
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        is_first = all(method != self.command for method, *_ in self.server.requests)
        self.server.requests.append((self.command, url.path, query, self.headers, body))

        status, reply = 200, b""
        if "list-type" in query:
            reply = self.listing(query)
        elif self.command == "GET":
            reply = objects[key]
        elif self.command == "DELETE":
            del objects[key]
        elif is_first:
            status = 503
        else:
            objects[key] = body

        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    def listing(self, query):
        after = query.get("continuation-token", "")
        keys = sorted(key for key in self.server.objects if key.startswith(query["prefix"]) and key > after)
        page = [escape(key) for key in keys[: int(query.get("max-keys", 1000))]]
        date = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
        items = "".join(f"<Contents><Key>{key}</Key><Size>1</Size>{date}</Contents>" for key in page)
        if len(page) < len(keys):
            items += f"<IsTruncated>true</IsTruncated><NextContinuationToken>{page[-1]}</NextContinuationToken>"
        return f"<ListBucketResult>{items}</ListBucketResult>".encode()

    def log_message(self, *_):
        pass

    do_GET = do_PUT = do_DELETE = serve


@pytest.fixture
def bucket() -> Iterator[ThreadingHTTPServer]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.objects, server.requests = {}, []
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def authorization(method, path, query, headers):
    """The header that botocore makes for a request. It chooses by itself which of the headers to sign."""
    given = {name: value for name, value in headers.items() if name.lower() not in UNSIGNED}
    request = AWSRequest(method, f"http://{headers['host']}{quote(unquote(path))}", given, params=query)
    request.context["timestamp"] = headers["x-amz-date"]
    signer = S3SigV4Auth(Credentials(KEY_ID, SECRET), "s3", REGION)
    signature = signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)
    names = signer.signed_headers(signer.headers_to_sign(request))
    return f"AWS4-HMAC-SHA256 Credential={signer.scope(request)}, SignedHeaders={names}, Signature={signature}"


@pytest.mark.parametrize("setting", SETTINGS)
def test_botocore_agrees_with_the_signature_of_each_kind_of_request(bucket, setting):
    url = f"http://127.0.0.1:{bucket.server_port}"
    variables = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": REGION}
    variables |= {"AWS_ENDPOINT_URL": url, "http_proxy": url} | SETTINGS[setting]
    line = [MECHI, "backup", "check", "s3://b/a b+c=d~é*(1)"]
    ran = subprocess.run(line, env=variables, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert ran.returncode == 0, ran.stderr

    kinds = set()
    for method, path, query, headers, body in bucket.requests:
        assert headers["authorization"] == authorization(method, path, query, headers)
        signed = re.search(r"SignedHeaders=([^,]*)", headers["authorization"])[1].split(";")
        assert {name.lower() for name in headers} - {*signed} <= UNSIGNED

        payload = "UNSIGNED-PAYLOAD" if "AWS_UNSIGNED_PAYLOAD" in variables else hashlib.sha256(body).hexdigest()
        assert headers["x-amz-content-sha256"] == payload
        if method == "PUT":
            assert headers["content-md5"] == b64encode(hashlib.md5(body).digest()).decode()
        kinds.add("next page" if "continuation-token" in query else "list" if query else method)
    assert kinds == {"list", "next page", "PUT", "GET", "DELETE"}
