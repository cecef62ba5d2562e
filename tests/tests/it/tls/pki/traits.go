// The ways in which a case differs from a plain leaf under a plain root.

package main

import (
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"strings"
)

// What etcd says to a client with this trait alone.
const accepted, refused = "accepted", "refused"

type change = func(*description)

type trait struct {
	name, verdict string
	changes       []change
}

func is(name, verdict string, changes ...change) trait { return trait{name, verdict, changes} }

var traits = []trait{
	is("plain", accepted),
	is("tls12", accepted),

	// Versions, and who is trusted.
	is("version-1", accepted, leaf(bare)),
	is("version-1-root", accepted, root(bare)),
	is("version-1-middle", refused, middle(bare)),
	is("marked-as-ca", accepted, leaf(ca(true, -1))),
	is("self-signed-ca", accepted, leaf(ca(true, -1)), selfSigned, trustLeaf),
	is("self-signed-stranger", refused, selfSigned),
	is("pinned-leaf", accepted, trustLeaf),
	is("trusted-middle", accepted, middle(), trustMiddle),
	is("twin-root", refused, arrange(func(d *description) { d.trusted = []*certificate{twin(d, true, 0)} })),
	is("twin-root-first", accepted, arrange(func(d *description) { d.trusted = slices.Insert(d.trusted, 0, twin(d, true, 0)) })),
	is("renewed-root", accepted, arrange(func(d *description) { d.trusted = slices.Insert(d.trusted, 0, twin(d, false, -2)) })),
	is("negative-serial", refused, leaf(flags("-set_serial", "-5"))),

	// Keys and signatures.
	is("p384", accepted, leaf(key("p384"))),
	is("p521", accepted, leaf(key("p521"))),
	is("p521-tls12", accepted, leaf(key("p521"))),
	is("ed25519", accepted, leaf(key("ed25519"))),
	is("rsa2560", accepted, leaf(key("rsa2560"))),
	is("rsa5120", accepted, leaf(key("rsa5120"))),
	is("rsa-exponent-3-tls12", accepted, leaf(key("rsa-e3"))),
	is("rsa-three-primes", accepted, leaf(key("rsa-3primes"))),
	is("rsa1024", accepted, leaf(key("rsa1024"))),
	is("rsa1024-root", accepted, root(key("rsa1024"))),
	is("p521-root", accepted, root(key("p521"))),
	is("p384-middle-sha512", accepted, middle(key("p384")), leaf(digest("sha512"))),
	is("ed25519-root", accepted, root(key("ed25519"))),
	is("rsa-root-sha384", accepted, root(key("rsa2560")), leaf(digest("sha384"))),
	is("sha512", accepted, leaf(digest("sha512"))),
	is("sha1", refused, leaf(digest("sha1"))),
	is("sha1-root", accepted, root(digest("sha1"))),
	is("pss", accepted, root(key("rsa2560")), leaf(flags("-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest"))),
	is("pss-long-salt", refused, root(key("rsa2560")), leaf(flags("-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:max"))),

	// Constraints of CAs.
	is("root-is-no-ca", refused, root(ca(false, -1))),
	is("root-without-constraints", refused, root(bare, usage("keyCertSign", x509.KeyUsageCertSign))),
	is("middle-is-no-ca", refused, middle(ca(false, -1))),
	is("path-0", accepted, root(ca(true, 0))),
	is("path-0-above-middle", refused, root(ca(true, 0)), middle()),
	is("path-1-above-middle", accepted, root(ca(true, 1)), middle(ca(true, 0))),
	is("root-without-cert-sign", refused, root(usage("digitalSignature", x509.KeyUsageDigitalSignature))),
	is("middle-without-cert-sign", refused, middle(usage("cRLSign", x509.KeyUsageCRLSign))),
	is("permitted-names", accepted, root(ext("nameConstraints", "critical,permitted;IP:127.0.0.0/255.0.0.0,permitted;DNS:.test")), leaf(hosts("127.0.0.1", "a.b.TEST"))),
	is("other-network", refused, middle(ext("nameConstraints", "permitted;IP:10.0.0.0/255.0.0.0"))),
	is("other-domain", refused, root(ext("nameConstraints", "permitted;DNS:b.test")), leaf(hosts("127.0.0.1", "ab.test"))),
	is("excluded-below-wildcard", refused, root(ext("nameConstraints", "excluded;DNS:a.b.test")), leaf(hosts("127.0.0.1", "*.b.test"))),
	is("permitted-uri-and-email", accepted, root(ext("nameConstraints", "permitted;URI:b.test,permitted;email:b.test")), leaf(ext("subjectAltName", "IP:127.0.0.1,URI:spiffe://b.test/x,email:a@b.test"))),
	is("excluded-uri", refused, root(ext("nameConstraints", "excluded;URI:b.test")), leaf(ext("subjectAltName", "IP:127.0.0.1,URI:spiffe://a.b.test:1/x"))),
	is("unknown-constraint", refused, root(ext("nameConstraints", "critical,permitted;RID:1.2.3"))),

	// Usages, policies and other extensions.
	is("any-usage", accepted, leaf(purpose("anyExtendedKeyUsage", x509.ExtKeyUsageAny))),
	is("for-clients", accepted, leaf(purpose("clientAuth", x509.ExtKeyUsageClientAuth))),
	is("for-servers", refused, leaf(purpose("serverAuth", x509.ExtKeyUsageServerAuth))),
	is("root-for-servers", refused, root(purpose("serverAuth", x509.ExtKeyUsageServerAuth))),
	is("middle-for-clients", accepted, middle(purpose("clientAuth", x509.ExtKeyUsageClientAuth))),
	is("key-encipherment", accepted, leaf(usage("keyEncipherment", x509.KeyUsageKeyEncipherment))),
	is("critical-policy", accepted, leaf(ext("certificatePolicies", "critical,1.2.3.4"))),
	is("missing-policy", refused, middle(ext("certificatePolicies", "1.2.3"), ext("policyConstraints", "requireExplicitPolicy:0"))),
	is("mapped-policy", accepted, middle(ext("certificatePolicies", "1.2.3"), ext("policyConstraints", "critical,requireExplicitPolicy:0"), ext("policyMappings", "critical,1.2.3:1.2.4")), leaf(ext("certificatePolicies", "1.2.4"))),
	is("inhibited-any-policy", refused, middle(ext("certificatePolicies", "1.2.3"), ext("policyConstraints", "requireExplicitPolicy:0"), ext("inhibitAnyPolicy", "0")), leaf(ext("certificatePolicies", "anyPolicy"))),
	is("unknown-critical", refused, leaf(ext("1.2.3.5", "critical,DER:0500"))),
	is("unknown-critical-root", refused, root(ext("1.2.3.5", "critical,DER:0500"))),
	is("critical-key-id", refused, leaf(ext("subjectKeyIdentifier", "critical,hash"))),

	// Names.
	is("two-common-names", accepted, leaf(func(c *certificate) { c.names = []string{"alice", "bob"} })),
	is("no-common-name", accepted, leaf(func(c *certificate) { c.names = nil })),
	is("no-user", accepted, leaf(func(c *certificate) { c.names = []string{"probe"} })),
	is("bmp-string", accepted, leaf(func(c *certificate) { c.names, c.strings = []string{"jürgen"}, "MASK:0x800" })),
	is("t61-string", accepted, leaf(func(c *certificate) { c.names, c.strings = []string{"jürgen"}, "MASK:0x4" })),
	is("host-name", accepted, leaf(hosts("LocalHost")), func(d *description) { d.host = "localhost" }),
	is("other-address", accepted, leaf(hosts("127.0.0.9"))),
	is("wildcard", accepted, leaf(hosts("*.hl.test"))),

	// Validity.
	is("expired", refused, leaf(years(-2))),
	is("not-yet-valid", refused, leaf(years(40))),
	is("expired-root", refused, root(years(-2))),
	is("future-root", refused, root(years(2))),
	is("expired-middle", refused, middle(years(-2))),
	is("expired-trusted-middle", refused, middle(years(-2)), trustMiddle),

	// Order and encoding of files.
	is("root-before-middle", accepted, middle(), arrange(func(d *description) { d.chain = slices.Insert(d.chain, 1, d.root) })),
	is("leaf-last", refused, middle(), arrange(func(d *description) { slices.Reverse(d.chain) })),
	is("missing-middle", refused, middle(), arrange(func(d *description) { d.chain = d.chain[:1] })),
	is("cut-blocks", accepted, texts(func(text string) string { return text + text[:len(text)/3] + "\n" })),
	is("text-and-crlf", accepted, texts(func(text string) string { return strings.ReplaceAll("Bag Attributes\n"+text, "\n", " \r\n") })),
	is("traditional-key", accepted, rewriteKey("-traditional")),
	is("mislabelled-key", accepted, encode(func(f map[string]string) { f["key.pem"] = strings.ReplaceAll(f["key.pem"], " PRIVATE", " RSA PRIVATE") })),
	is("key-without-public-part", accepted, rewriteKey("-no_public")),
	is("one-file", accepted, encode(func(f map[string]string) { f["cert.pem"] = f["key.pem"] + f["cert.pem"]; f["key.pem"] = f["cert.pem"] })),
}

type edit = func(*certificate)

func apply(c *certificate, edits []edit) {
	for _, one := range edits {
		one(c)
	}
}

func root(edits ...edit) change { return func(d *description) { apply(d.root, edits) } }
func leaf(edits ...edit) change { return func(d *description) { apply(d.leaf, edits) } }
func middle(edits ...edit) change {
	return func(d *description) { d.hasMiddle = true; apply(d.middle, edits) }
}

func selfSigned(d *description) { d.selfSigned = true }
func arrange(one change) change { return func(d *description) { d.arrange = append(d.arrange, one) } }
func encode(one func(map[string]string)) change {
	return func(d *description) { d.encode = append(d.encode, one) }
}

var trustLeaf = arrange(func(d *description) { d.trusted = []*certificate{d.leaf} })
var trustMiddle = arrange(func(d *description) { d.trusted, d.chain = []*certificate{d.middle}, d.chain[:1] })

// twin makes another certificate with the root's name.
func twin(d *description, hasOtherKey bool, years int) *certificate {
	other := *d.root
	other.years = years
	if hasOtherKey {
		other.key, other.keyKind = nil, "p384"
	}
	d.issue(&other, &other)
	return &other
}

func texts(rewrite func(string) string) change {
	return encode(func(files map[string]string) {
		for _, name := range []string{"ca.pem", "cert.pem", "key.pem"} {
			files[name] = rewrite(files[name])
		}
	})
}

// rewriteKey has openssl save the key in another form, if its kind has that form.
func rewriteKey(flag string) change {
	return func(d *description) {
		encode(func(files map[string]string) {
			if kind := d.leaf.keyKind; flag == "-traditional" && kind != "ed25519" {
				files["key.pem"] = openssl(keyPem(d.leaf.key), "pkey", flag)
			} else if kind[0] == 'p' {
				files["key.pem"] = openssl(keyPem(d.leaf.key), "ec", flag)
			}
		})(d)
	}
}

func bare(c *certificate)        { clear(c.extensions) }
func key(kind string) edit       { return func(c *certificate) { c.keyKind = kind } }
func digest(name string) edit    { return func(c *certificate) { c.digest = name } }
func years(count int) edit       { return func(c *certificate) { c.years = count } }
func flags(all ...string) edit   { return func(c *certificate) { c.flags = all } }
func ext(name, text string) edit { return both(name, text, nil) }
func both(name, text string, set func(*x509.Certificate)) edit {
	return func(c *certificate) { c.extensions[name] = extension{text, set} }
}

func ca(isCa bool, path int) edit {
	text := fmt.Sprint("critical,CA:", isCa)
	if path >= 0 {
		text += fmt.Sprint(",pathlen:", path)
	}
	return both("basicConstraints", text, func(t *x509.Certificate) {
		t.BasicConstraintsValid, t.IsCA, t.MaxPathLen, t.MaxPathLenZero = true, isCa, path, path == 0
	})
}

func usage(text string, bits x509.KeyUsage) edit {
	return both("keyUsage", text, func(t *x509.Certificate) { t.KeyUsage = bits })
}

func purpose(text string, one x509.ExtKeyUsage) edit {
	return both("extendedKeyUsage", text, func(t *x509.Certificate) { t.ExtKeyUsage = []x509.ExtKeyUsage{one} })
}

// hosts sets the alternative names. A name beside 127.0.0.1, a wildcard and localhost need no name server.
func hosts(all ...string) edit {
	var texts, names []string
	var addresses []net.IP
	for _, host := range all {
		if address := net.ParseIP(host); address != nil {
			texts, addresses = append(texts, "IP:"+host), append(addresses, address)
		} else {
			texts, names = append(texts, "DNS:"+host), append(names, host)
		}
	}
	return both("subjectAltName", strings.Join(texts, ","), func(t *x509.Certificate) { t.IPAddresses, t.DNSNames = addresses, names })
}
