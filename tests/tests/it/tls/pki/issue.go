// Turns the description of a case into files. Each certificate is made by Go or by the openssl program.

package main

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"maps"
	"math/big"
	seeded "math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// An extension in openssl's words and in Go's. Without `set`, only openssl makes it.
type extension struct {
	text string
	set  func(*x509.Certificate)
}

type certificate struct {
	names      []string // common names
	keyKind    string
	digest     string
	extensions map[string]extension
	strings    string   // openssl's string_mask
	flags      []string // of `openssl x509`
	years      int      // by which its validity is moved; only Go does that
	byOpenssl  bool

	key crypto.Signer
	der []byte
}

type description struct {
	root, middle, leaf *certificate
	hasMiddle          bool
	selfSigned         bool
	host               string
	// Changes that need the finished certificates, and then the finished files.
	arrange []func(*description)
	encode  []func(files map[string]string)

	folder, keys   string
	trusted, chain []*certificate
}

func write(folder, keys string, names []string, random *seeded.Rand) {
	check(os.MkdirAll(folder, 0o700))
	fresh := func(name string, changes ...func(*certificate)) *certificate {
		c := &certificate{names: []string{name}, keyKind: "p256", digest: "sha256", strings: "utf8only"}
		c.extensions, c.byOpenssl = map[string]extension{}, random.Intn(2) == 0
		for _, change := range changes {
			change(c)
		}
		return c
	}
	d := &description{root: fresh("root", ca(true, -1)), middle: fresh("middle", ca(true, -1)), leaf: fresh("alice", hosts("127.0.0.1"))}
	d.folder, d.keys, d.host = folder, keys, "127.0.0.1"
	verdict := ""
	for _, name := range names {
		one := traits[slices.IndexFunc(traits, func(one trait) bool { return one.name == name })]
		for _, change := range one.changes {
			change(d)
		}
		if len(names) == 1 {
			verdict = one.verdict
		}
	}
	d.issue(d.root, d.root)
	d.trusted, d.chain = []*certificate{d.root}, []*certificate{d.leaf}
	d.issue(d.middle, d.root)
	switch {
	case d.selfSigned:
		d.issue(d.leaf, d.leaf)
	case d.hasMiddle:
		d.issue(d.leaf, d.middle)
		d.chain = append(d.chain, d.middle)
	default:
		d.issue(d.leaf, d.root)
	}
	for _, change := range d.arrange {
		change(d)
	}
	// Many cases share a CA file, and one that cannot be read would end the start for all.
	if _, err := x509.ParseCertificate(d.trusted[0].der); err != nil {
		d.trusted = []*certificate{d.root}
	}
	files := map[string]string{
		"ca.pem": bundle(d.trusted...), "cert.pem": bundle(d.chain...), "key.pem": keyPem(d.leaf.key),
		"traits": strings.Join(names, " "), "verdict": verdict, "host": d.host, "weak": "",
	}
	for _, c := range append(d.trusted, d.chain...) {
		if c.keyKind == "rsa1024" {
			files["weak"] = "yes"
		}
	}
	for _, change := range d.encode {
		change(files)
	}
	for name, text := range files {
		check(os.WriteFile(filepath.Join(folder, name), []byte(text), 0o600))
	}
}

func (d *description) issue(c, signer *certificate) {
	if c.key == nil {
		c.key = d.newKey(c.keyKind)
	}
	needsOpenssl := len(c.flags) > 0 || c.strings != "utf8only" || len(c.extensions) == 0 || c.digest == "sha1"
	for _, one := range c.extensions {
		needsOpenssl = needsOpenssl || one.set == nil
	}
	if needsOpenssl || (c.byOpenssl && c.years == 0) {
		c.der = d.withOpenssl(c, signer)
	} else {
		c.der = d.withGo(c, signer)
	}
}

func (d *description) withGo(c, signer *certificate) []byte {
	start := time.Now().AddDate(c.years, 0, -1)
	template := &x509.Certificate{NotBefore: start, NotAfter: start.AddDate(0, 3, 0), SerialNumber: big.NewInt(time.Now().UnixNano())}
	template.Subject.Organization = []string{filepath.Base(d.folder)}
	for _, name := range c.names {
		template.Subject.ExtraNames = append(template.Subject.ExtraNames, pkix.AttributeTypeAndValue{Type: []int{2, 5, 4, 3}, Value: name})
	}
	for _, one := range c.extensions {
		one.set(template)
	}
	switch signer.key.(type) {
	case *rsa.PrivateKey:
		template.SignatureAlgorithm = map[string]x509.SignatureAlgorithm{"sha384": x509.SHA384WithRSA, "sha512": x509.SHA512WithRSAPSS}[c.digest]
		// PSS with SHA-512 needs 130 bytes.
		if signer.keyKind == "rsa1024" && c.digest == "sha512" {
			template.SignatureAlgorithm = x509.SHA512WithRSA
		}
	case *ecdsa.PrivateKey:
		template.SignatureAlgorithm = map[string]x509.SignatureAlgorithm{"sha384": x509.ECDSAWithSHA384, "sha512": x509.ECDSAWithSHA512}[c.digest]
	}
	parent := template
	if signer != c {
		parent = must(x509.ParseCertificate(signer.der))
	}
	return must(x509.CreateCertificate(rand.Reader, template, parent, c.key.Public(), signer.key))
}

func (d *description) withOpenssl(c, signer *certificate) []byte {
	file := func(name, text string) string {
		path := filepath.Join(d.folder, name)
		check(os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	subject := "/O=" + strings.ReplaceAll(filepath.Base(d.folder), "+", " ")
	for _, name := range c.names {
		subject += "/CN=" + name
	}
	key, config := file("own.key", keyPem(c.key)), file("config", "[req]\ndistinguished_name=req\nstring_mask="+c.strings)
	request := openssl("", "req", "-new", "-utf8", "-config", config, "-key", key, "-subj", subject)
	args := []string{"x509", "-req", "-days", "90", "-outform", "DER", "-signkey", key}
	if signer != c {
		args = append(args[:len(args)-2], "-CA", file("signer.crt", bundle(signer)), "-CAkey", file("signer.key", keyPem(signer.key)))
	}
	if !slices.Contains(c.flags, "-set_serial") {
		args = append(args, "-set_serial", fmt.Sprint(time.Now().UnixNano()))
	}
	if _, isEd25519 := signer.key.(ed25519.PrivateKey); !isEd25519 {
		args = append(args, "-"+c.digest)
	}
	if _, isRsa := signer.key.(*rsa.PrivateKey); isRsa || !slices.Contains(c.flags, "-sigopt") {
		args = append(args, c.flags...)
	}
	if len(c.extensions) > 0 {
		text := ""
		for _, name := range slices.Sorted(maps.Keys(c.extensions)) {
			text += name + "=" + c.extensions[name].text + "\n"
		}
		args = append(args, "-extfile", file("extensions", text))
	}
	return []byte(openssl(request, args...))
}

func openssl(input string, args ...string) string {
	command, complaint := exec.Command("openssl", args...), &strings.Builder{}
	command.Stdin, command.Stderr = strings.NewReader(input), complaint
	output, err := command.Output()
	if err != nil {
		panic(fmt.Sprint(args, err, complaint))
	}
	return string(output)
}

func (d *description) newKey(kind string) crypto.Signer {
	switch kind {
	case "p256", "p384", "p521":
		curves := map[string]elliptic.Curve{"p256": elliptic.P256(), "p384": elliptic.P384(), "p521": elliptic.P521()}
		return must(ecdsa.GenerateKey(curves[kind], rand.Reader))
	case "ed25519":
		_, key, err := ed25519.GenerateKey(rand.Reader)
		return must(key, err)
	}
	// RSA keys take long to make, so they are stored.
	block, _ := pem.Decode(must(os.ReadFile(filepath.Join(d.keys, kind+".key"))))
	return must(x509.ParsePKCS8PrivateKey(block.Bytes)).(crypto.Signer)
}

func keyPem(key crypto.Signer) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))}))
}

func bundle(all ...*certificate) (text string) {
	for _, c := range all {
		text += string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.der}))
	}
	return text
}
