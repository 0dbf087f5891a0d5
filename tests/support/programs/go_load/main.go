// Command load sends a burst of concurrent calls with etcd's Go client, and checks every response.
// It exits with status 1 if a call fails. See tests/e2e/test_heavy_load.py and bench/bystander.py.
package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
)

var (
	endpoint    = flag.String("endpoints", "", "the member's client URL")
	caFile      = flag.String("cacert", "", "the certificate authority")
	certFile    = flag.String("cert", "", "the client's certificate")
	keyFile     = flag.String("key", "", "the client's key")
	kind        = flag.String("kind", "list", "the kind of call; see the function call")
	calls       = flag.Int("calls", 1, "concurrent calls")
	connections = flag.Int("connections", 1, "connections that share the calls")
	keys        = flag.Int("keys", 0, "keys that are stored first")
	valueBytes  = flag.Int("value-bytes", 1000, "the size of each value")
	compress    = flag.Bool("gzip", false, "compress requests")
	useHTTP2    = flag.Bool("http2", false, "call the gateway with HTTP/2")
	repeats     = flag.Int("repeats", 1, "how often each call is made")
	bystander   = flag.Bool("bystander", false, "time puts and their events on the first connection")
)

// A burst has what all calls share.
type burst struct {
	ctx           context.Context
	prefix        string
	value         string
	firstRevision int64
	gateway       *http.Client
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func expect(what string, got, wanted int) {
	if got != wanted {
		log.Fatalf("%s: got %d, expected %d", what, got, wanted)
	}
}

func (b *burst) key(number int) string {
	return fmt.Sprintf("%s%06d", b.prefix, number)
}

// post calls the JSON gateway with a key and one more field.
func (b *burst) post(path, key, field, content string) []byte {
	encode := func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
	body := fmt.Sprintf(`{"key":"%s","%s":"%s"}`, encode(key), field, encode(content))
	response := must(b.gateway.Post(*endpoint+path, "application/json", strings.NewReader(body)))
	defer response.Body.Close()
	expect("status", response.StatusCode, http.StatusOK)
	return must(io.ReadAll(response.Body))
}

func (b *burst) watch(client *clientv3.Client) {
	next := b.firstRevision
	for response := range client.Watch(b.ctx, b.prefix, clientv3.WithPrefix(), clientv3.WithRev(next)) {
		for _, event := range must(response, response.Err()).Events {
			expect("revision", int(event.Kv.ModRevision), int(next))
			next++
		}
		if next == b.firstRevision+int64(*keys) {
			return
		}
	}
	log.Fatal("the watch ended early")
}

func (b *burst) call(client *clientv3.Client, number int) {
	switch *kind {
	case "list":
		expect("keys", len(must(client.Get(b.ctx, b.prefix, clientv3.WithPrefix())).Kvs), *keys)
	case "get":
		expect("bytes", len(must(client.Get(b.ctx, b.key(0))).Kvs[0].Value), *valueBytes)
	case "put":
		must(client.Put(b.ctx, b.key(number), b.value))
	case "put-and-list":
		list := clientv3.OpGet(b.prefix, clientv3.WithPrefix())
		response := must(client.Txn(b.ctx).Then(clientv3.OpPut("other", ""), list).Commit())
		expect("keys", len(response.Responses[1].GetResponseRange().Kvs), *keys)
	case "conflict": // Kubernetes' update with an outdated revision
		key := b.key(0)
		txn := client.Txn(b.ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", 1))
		response := must(txn.Then(clientv3.OpPut(key, "new")).Else(clientv3.OpGet(key)).Commit())
		expect("bytes", len(response.Responses[0].GetResponseRange().Kvs[0].Value), *valueBytes)
	case "watch":
		b.watch(client)
	case "gateway-list":
		json := b.post("/v3/kv/range", b.prefix, "range_end", clientv3.GetPrefixRangeEnd(b.prefix))
		expect("keys", bytes.Count(json, []byte(`"key"`)), *keys)
	case "gateway-put":
		b.post("/v3/kv/put", b.key(number), "value", b.value)
	default:
		log.Fatalf("unknown kind %q", *kind)
	}
}

// timePuts puts a watched key until done is closed. It prints the longest times from the start of a
// put to its response and to its event.
func (b *burst) timePuts(client *clientv3.Client, events clientv3.WatchChan, done <-chan struct{}) {
	var slowestPut, slowestEvent time.Duration
	for {
		began := time.Now()
		var put sync.WaitGroup
		put.Go(func() {
			must(client.Put(b.ctx, "bystander", "value"))
			slowestPut = max(slowestPut, time.Since(began))
		})
		expect("events", len((<-events).Events), 1)
		slowestEvent = max(slowestEvent, time.Since(began))
		put.Wait()
		select {
		case <-done:
			fmt.Printf("put %.4f s, event %.4f s, all calls ", slowestPut.Seconds(), slowestEvent.Seconds())
			return
		case <-time.After(5 * time.Millisecond):
		}
	}
}

func main() {
	flag.Parse()
	const timeout = 3 * time.Minute
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	files := transport.TLSInfo{TrustedCAFile: *caFile, CertFile: *certFile, KeyFile: *keyFile}
	config := clientv3.Config{Endpoints: []string{*endpoint}, TLS: must(files.ClientConfig())}
	if *compress {
		config.DialOptions = []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name))}
	}
	web := &http.Transport{TLSClientConfig: must(files.ClientConfig()), ForceAttemptHTTP2: *useHTTP2}
	web.TLSClientConfig.NextProtos = nil
	b := burst{
		ctx:     ctx,
		prefix:  fmt.Sprintf("/%d/", time.Now().UnixNano()),
		value:   strings.Repeat("v", *valueBytes),
		gateway: &http.Client{Transport: web, Timeout: timeout},
	}
	clients := make([]*clientv3.Client, *connections)
	for number := range clients {
		clients[number] = must(clientv3.New(config))
		b.firstRevision = must(clients[number].Get(ctx, "other")).Header.Revision + 1
	}
	for number := range *keys {
		must(clients[0].Put(ctx, b.key(number), b.value))
	}

	done := make(chan struct{})
	var timing sync.WaitGroup
	if *bystander {
		events := clients[0].Watch(ctx, "bystander", clientv3.WithCreatedNotify())
		<-events
		timing.Go(func() { b.timePuts(clients[0], events, done) })
	}
	began := time.Now()
	var group sync.WaitGroup
	for number := range *calls {
		group.Go(func() {
			for range *repeats {
				b.call(clients[number%len(clients)], number)
			}
		})
	}
	group.Wait()
	close(done)
	timing.Wait()
	fmt.Printf("%.2f s\n", time.Since(began).Seconds())
}
