// Makes certificates for the tests of TLS, and shows them to a server.
//
//	pki make FOLDER KEYS SEED COUNT    cases 0 to COUNT-1: the plain one, one for each trait, then mixtures
//	pki named FOLDER KEYS TRAITS...    a case for each list of traits
//	pki client ADDRESS CASE...         for each case a line: which users' keys it may read
//	pki peer ADDRESS FROM CASE...      for each case a line: whether the peer port serves it
//
// A case is a folder with ca.pem, cert.pem, key.pem, its traits, and the host that its server is called by.
package main

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

func main() {
	args := os.Args[2:]
	switch os.Args[1] {
	case "make":
		for n := range must(strconv.Atoi(args[3])) {
			random := rand.New(rand.NewSource(must(strconv.ParseInt(args[2], 10, 64))<<20 + int64(n)))
			var names []string
			if n < len(traits) {
				names = append(names, traits[n].name)
			}
			for n >= len(traits) && len(names) < 2+n%3 {
				// Most mixtures would be refused if all traits were as likely.
				one := traits[random.Intn(len(traits))]
				if (one.verdict == accepted || random.Intn(4) == 0) && !slices.Contains(names, one.name) {
					names = append(names, one.name)
				}
			}
			write(filepath.Join(args[0], strconv.Itoa(n)), args[1], names, random)
		}
	case "named":
		for _, name := range args[2:] {
			write(filepath.Join(args[0], name), args[1], strings.Split(name, "+"), rand.New(rand.NewSource(1)))
		}
	case "client":
		for _, folder := range args[1:] {
			fmt.Println(asClient(args[0], folder))
		}
	case "peer":
		for _, folder := range args[2:] {
			fmt.Println(asPeer(args[0], args[1], folder))
		}
	}
}

// connect returns a client that shows the case's certificate whatever the server asks for, as etcd's programs do.
func connect(folder, from string, http2 bool) (*http.Client, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(folder, "cert.pem"), filepath.Join(folder, "key.pem"))
	config := &tls.Config{
		InsecureSkipVerify:   true,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil },
	}
	if bytes.Contains(must(os.ReadFile(filepath.Join(folder, "traits"))), []byte("tls12")) {
		config.MaxVersion = tls.VersionTLS12
	}
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	transport := &http.Transport{TLSClientConfig: config, DialContext: dialer.DialContext, Protocols: &http.Protocols{}}
	transport.Protocols.SetHTTP1(!http2)
	transport.Protocols.SetHTTP2(http2)
	return &http.Client{Transport: transport, Timeout: time.Minute}, err
}

// asClient reads the key of each user over gRPC.
func asClient(address, folder string) string {
	client, err := connect(folder, "127.0.0.1", true)
	if err != nil {
		return "refused"
	}
	defer client.CloseIdleConnections()
	verdict := "accepted as"
	for _, key := range []string{"alice", "bob", "jürgen"} {
		frame := append([]byte{0, 0, 0, 0, byte(2 + len(key)), 0x0a, byte(len(key))}, key...)
		response, err := client.Post("https://"+address+"/etcdserverpb.KV/Range", "application/grpc", bytes.NewReader(frame))
		if err != nil {
			return "refused"
		}
		must(io.ReadAll(response.Body))
		switch status := response.Header.Get("grpc-status") + response.Trailer.Get("grpc-status"); status {
		case "0":
			verdict += " " + key
		case "7":
		default:
			verdict += " status " + status
		}
	}
	return verdict
}

func asPeer(address, from, folder string) string {
	client, err := connect(folder, from, false)
	if err != nil {
		return "refused"
	}
	defer client.CloseIdleConnections()
	// Mechi tells a member with the wrong address so over HTTP.
	response, err := client.Get("https://" + address + "/version")
	if err != nil || response.StatusCode == http.StatusBadRequest {
		return "refused"
	}
	return "accepted"
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
