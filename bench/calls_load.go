// Times each kind of call, one call at a time, with etcd's Go client and through the JSON gateway:
// calls_load --endpoints=URL[,URL...] [--scale=1] [--only=REGEXP]
//
// The calls go to the members in turn. Each line of the output has a name, a tab, and the mean
// number of seconds for a call.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net"
	"net/http"
	"regexp"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	folders       = 500
	keysPerFolder = 100
)

var (
	ctx       = context.Background()
	endpoints = flag.String("endpoints", "", "client URLs, separated by commas")
	scale     = flag.Float64("scale", 1, "multiplies the numbers of calls")
	only      = flag.String("only", "", "skip the calls without effects whose names don't match")
	clients   []*etcd.Client
	connected = time.Now()
	prefix    = etcd.WithPrefix()
)

type call func(c *etcd.Client, n int)
type object = map[string]any

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func scaled(times int) int { return max(int(float64(times)**scale), len(clients)) }

// change times a call that later calls depend on.
func change(name string, times int, send call) {
	times = scaled(times)
	started := time.Now()
	for n := range times {
		send(clients[n%len(clients)], n)
	}
	fmt.Printf("%s\t%g\n", name, time.Since(started).Seconds()/float64(times))
}

func measure(name string, times int, send call) {
	if regexp.MustCompile(*only).MatchString(name) {
		change(name, times, send)
	}
}

func folder(n int) string { return fmt.Sprintf("/list/%03d/", n) }
func name(n int) string   { return fmt.Sprint("name-", n) }

func fill(c *etcd.Client, folder string, options ...etcd.OpOption) {
	var puts []etcd.Op
	for n := range keysPerFolder {
		value := fmt.Sprintf("%019d%081d", rand.Int63(), 0)
		puts = append(puts, etcd.OpPut(folder+name(n), value, options...))
	}
	must(c.Txn(ctx).Then(puts...).Commit())
}

func get(key string, options ...etcd.OpOption) call {
	return func(c *etcd.Client, _ int) { must(c.Get(ctx, key, options...)) }
}

func reads() {
	key := folder(0) + name(0)
	measure("get", 600, get(key))
	measure("get, serializable", 600, get(key, etcd.WithSerializable()))
	measure("get at a past revision", 600, get(key, etcd.WithRev(folders)))
	measure("list 100 keys", 300, get(folder(0), prefix))
	measure("list 50,000 keys", 6, get("/list/", prefix))
	measure("list 50,000 keys without values", 6, get("/list/", prefix, etcd.WithKeysOnly()))
	measure("count 50,000 keys", 30, get("/list/", prefix, etcd.WithCountOnly()))
	measure("list 500 of 50,000 keys", 30, get("/list/", prefix, etcd.WithLimit(500)))
	measure("list 50,000 keys, descending", 3, get("/list/", prefix, etcd.WithSort(etcd.SortByKey, etcd.SortDescend)))
	measure("list 50,000 keys, sorted by value", 3, get("/list/", prefix, etcd.WithSort(etcd.SortByValue, etcd.SortAscend)))
	measure("the newest of 50,000 keys", 6, get("/list/", append(etcd.WithLastRev(), prefix)...))
	measure("filter 50,000 keys by revision", 6, get("/list/", prefix, etcd.WithMinModRev(2*folders)))
	measure("stream 50,000 keys", 6, func(c *etcd.Client, _ int) {
		must(etcd.GetStreamToGetResponse(must(c.GetStream(ctx, "/list/", prefix))))
	})
	var gets []etcd.Op
	for n := range 100 {
		gets = append(gets, etcd.OpGet(folder(n)+name(n)))
	}
	measure("transaction of 100 gets", 150, func(c *etcd.Client, _ int) { must(c.Txn(ctx).Then(gets...).Commit()) })
}

func writes() {
	change("put", 300, func(c *etcd.Client, n int) { must(c.Put(ctx, name(n), "value")) })
	measure("put with the previous value", 300, func(c *etcd.Client, n int) {
		must(c.Put(ctx, name(n), "value", etcd.WithPrevKV()))
	})
	measure("compare and swap", 300, func(c *etcd.Client, n int) {
		isEqual := etcd.Compare(etcd.Value(name(n)), "=", "value")
		must(c.Txn(ctx).If(isEqual).Then(etcd.OpPut(name(n), "next")).Else(etcd.OpGet(name(n))).Commit())
	})
	measure("delete", 300, func(c *etcd.Client, n int) { must(c.Delete(ctx, name(n))) })
	change("transaction of 100 puts", 60, func(c *etcd.Client, n int) { fill(c, "/gone"+folder(n)) })
	measure("delete 100 keys, with their values", 60, func(c *etcd.Client, n int) {
		must(c.Delete(ctx, "/gone"+folder(n), prefix, etcd.WithPrevKV()))
	})
}

func receive(watches []etcd.WatchChan, events int) {
	for _, watch := range watches {
		for seen := 0; seen < events; {
			response, open := <-watch
			if !open || response.Err() != nil {
				log.Panic("the watch ended: ", response.Err())
			}
			seen += len(response.Events)
		}
	}
}

func watches() {
	measure("create and cancel a watch", 300, func(c *etcd.Client, _ int) {
		ctx, cancel := context.WithCancel(ctx)
		<-c.Watch(ctx, "quiet", etcd.WithCreatedNotify())
		cancel()
	})
	measure("replay 100,000 events", 3, func(c *etcd.Client, _ int) {
		ctx, cancel := context.WithCancel(ctx)
		receive([]etcd.WatchChan{c.Watch(ctx, "/list/", prefix, etcd.WithRev(1))}, 2*folders*keysPerFolder)
		cancel()
	})
	measure("500 watchers replay 200 of 100,000 events", 3, func(c *etcd.Client, _ int) {
		ctx, cancel := context.WithCancel(ctx)
		var all []etcd.WatchChan
		for n := range folders {
			all = append(all, c.Watch(ctx, folder(n), prefix, etcd.WithRev(1)))
		}
		receive(all, 2*keysPerFolder)
		cancel()
	})
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var all []etcd.WatchChan
	for n := range scaled(2000) {
		all = append(all, clients[n%len(clients)].Watch(ctx, "popular"))
	}
	measure("an event for 2,000 watchers", 30, func(c *etcd.Client, _ int) {
		must(c.Put(ctx, "popular", "value"))
		receive(all, 1)
	})
}

func leases() {
	var ids []etcd.LeaseID
	change("grant a lease", 300, func(c *etcd.Client, _ int) { ids = append(ids, must(c.Grant(ctx, 600)).ID) })
	fill(clients[0], "/leased/", etcd.WithLease(ids[0]))
	measure("renew a lease on a new stream", 600, func(c *etcd.Client, _ int) { must(c.KeepAliveOnce(ctx, ids[0])) })
	measure("a lease's time to live", 600, func(c *etcd.Client, _ int) { must(c.TimeToLive(ctx, ids[0])) })
	measure("a lease's 100 keys", 300, func(c *etcd.Client, _ int) { must(c.TimeToLive(ctx, ids[0], etcd.WithAttachedKeys())) })
	measure("list 300 leases", 300, func(c *etcd.Client, _ int) { must(c.Leases(ctx)) })
	measure("revoke a lease", 300, func(c *etcd.Client, n int) { must(c.Revoke(ctx, ids[n])) })
}

// post calls the gateway, and returns the first line of the response, which is all of a unary one.
func post(c *etcd.Client, path string, request object) []byte {
	body := bytes.NewReader(must(json.Marshal(request)))
	response := must(http.Post(c.Endpoints()[0]+"/v3/"+path, "application/json", body))
	defer response.Body.Close()
	line, _ := bufio.NewReader(response.Body).ReadBytes('\n')
	if response.StatusCode != http.StatusOK {
		log.Panic(path, ": ", string(line))
	}
	return line
}

func field(response []byte, name string) any {
	var fields object
	must(0, json.Unmarshal(response, &fields))
	return fields[name]
}

func gateway() {
	key := []byte("gateway")
	measure("gateway: put", 300, func(c *etcd.Client, _ int) { post(c, "kv/put", object{"key": key, "value": key}) })
	measure("gateway: get", 300, func(c *etcd.Client, _ int) { post(c, "kv/range", object{"key": key}) })
	measure("gateway: list 10,000 keys", 6, func(c *etcd.Client, _ int) {
		post(c, "kv/range", object{"key": []byte(folder(0)), "range_end": []byte(folder(100))})
	})
	var gets []object
	for n := range 128 {
		gets = append(gets, object{"request_range": object{"key": []byte(folder(n) + name(0))}})
	}
	measure("gateway: transaction of 128 gets", 60, func(c *etcd.Client, _ int) { post(c, "kv/txn", object{"success": gets}) })
	lease := fmt.Sprint(must(clients[0].Grant(ctx, 600)).ID)
	measure("gateway: lock and unlock", 90, func(c *etcd.Client, _ int) {
		lock := post(c, "lock/lock", object{"name": key, "lease": lease})
		post(c, "lock/unlock", object{"key": field(lock, "key")})
	})
	measure("gateway: the five calls of an election", 60, func(c *etcd.Client, _ int) {
		leader := field(post(c, "election/campaign", object{"name": key, "lease": lease}), "leader")
		post(c, "election/proclaim", object{"leader": leader, "value": key})
		post(c, "election/leader", object{"name": key})
		post(c, "election/observe", object{"name": key})
		post(c, "election/resign", object{"leader": leader})
	})
	for _, path := range []string{"/metrics", "/health", "/readyz", "/version"} {
		measure(path, 150, func(c *etcd.Client, _ int) {
			response := must(http.Get(c.Endpoints()[0] + path))
			must(io.Copy(io.Discard, response.Body))
			response.Body.Close()
		})
	}
}

func maintenance() {
	measure("status", 150, func(c *etcd.Client, _ int) { must(c.Status(ctx, c.Endpoints()[0])) })
	measure("list alarms", 150, func(c *etcd.Client, _ int) { must(c.AlarmList(ctx)) })
	measure("list members", 300, func(c *etcd.Client, _ int) { must(c.MemberList(ctx)) })
	measure("validate a downgrade", 150, func(c *etcd.Client, _ int) { must(c.Downgrade(ctx, etcd.DowngradeValidate, "3.6")) })
	measure("hash the history", 3, func(c *etcd.Client, _ int) { must(c.HashKV(ctx, c.Endpoints()[0], 0)) })
	measure("hash the database", 3, func(c *etcd.Client, _ int) { post(c, "maintenance/hash", object{}) })
	measure("save a snapshot", 3, func(c *etcd.Client, _ int) { must(io.Copy(io.Discard, must(c.SnapshotWithVersion(ctx)).Snapshot)) })
	measure("compact 17,000 records", 3, func(c *etcd.Client, n int) {
		must(c.Compact(ctx, int64(folders+(n+1)*folders/scaled(3)), etcd.WithCompactPhysical()))
	})
	measure("defragment", 3, func(c *etcd.Client, _ int) { must(c.Defragment(ctx, c.Endpoints()[0])) })
}

func unusedURL() string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	return "http://" + listener.Addr().String()
}

func membership() {
	// The members refuse changes until they have been connected for five seconds.
	time.Sleep(5*time.Second - time.Since(connected))
	measure("add, update and remove a learner", 12, func(c *etcd.Client, _ int) {
		id := must(c.MemberAddAsLearner(ctx, []string{unusedURL()})).Member.ID
		must(c.MemberUpdate(ctx, id, []string{unusedURL()}))
		must(c.MemberRemove(ctx, id))
	})
	var ids []uint64
	byID := map[uint64]*etcd.Client{}
	for _, c := range clients {
		id := must(c.Get(ctx, "any")).Header.MemberId
		ids = append(ids, id)
		byID[id] = c
	}
	leader := must(clients[0].Status(ctx, clients[0].Endpoints()[0])).Leader
	measure("move the leader", 6, func(_ *etcd.Client, n int) {
		next := ids[n%len(ids)]
		if next == leader {
			next = ids[(n+1)%len(ids)]
		}
		must(byID[leader].MoveLeader(ctx, next))
		leader = next
	})
}

func access() {
	const count = 90
	readWrite := etcd.PermissionType(etcd.PermReadWrite)
	change("add a role", count, func(c *etcd.Client, n int) { must(c.RoleAdd(ctx, name(n))) })
	change("add a user", count, func(c *etcd.Client, n int) { must(c.UserAdd(ctx, name(n), "old")) })
	change("change a password", count, func(c *etcd.Client, n int) { must(c.UserChangePassword(ctx, name(n), "new")) })
	change("grant a role", count, func(c *etcd.Client, n int) { must(c.UserGrantRole(ctx, name(n), name(n))) })
	change("grant one of 1,000 permissions", 1000, func(c *etcd.Client, n int) {
		must(c.RoleGrantPermission(ctx, name(0), name(n), "", readWrite))
	})
	measure("get a user", count, func(c *etcd.Client, n int) { must(c.UserGet(ctx, name(n))) })
	measure("get a role with 1,000 permissions", count, func(c *etcd.Client, _ int) { must(c.RoleGet(ctx, name(0))) })
	measure("list users", count, func(c *etcd.Client, _ int) { must(c.UserList(ctx)) })
	measure("list roles", count, func(c *etcd.Client, _ int) { must(c.RoleList(ctx)) })
	measure("status of authentication", count, func(c *etcd.Client, _ int) { must(c.AuthStatus(ctx)) })
	must(clients[0].UserAdd(ctx, "root", "root"))
	must(clients[0].UserGrantRole(ctx, "root", "root"))
	measure("enable authentication, sign in, get and disable it", 30, func(c *etcd.Client, _ int) {
		must(c.AuthEnable(ctx))
		root := must(etcd.New(etcd.Config{Endpoints: c.Endpoints(), Username: "root", Password: "root"}))
		must(root.Get(ctx, "any"))
		must(root.AuthDisable(ctx))
		root.Close()
	})
	measure("revoke one of 1,000 permissions", count, func(c *etcd.Client, n int) { must(c.RoleRevokePermission(ctx, name(0), name(n), "")) })
	measure("revoke a role", count, func(c *etcd.Client, n int) { must(c.UserRevokeRole(ctx, name(n), name(n))) })
	measure("delete a role", count, func(c *etcd.Client, n int) { must(c.RoleDelete(ctx, name(n))) })
	measure("delete a user", count, func(c *etcd.Client, n int) { must(c.UserDelete(ctx, name(n))) })
}

func main() {
	flag.Parse()
	for _, endpoint := range strings.Split(*endpoints, ",") {
		clients = append(clients, must(etcd.New(etcd.Config{Endpoints: []string{endpoint}})))
	}
	for n := range 2 * folders {
		fill(clients[0], folder(n%folders))
	}
	for _, group := range []func(){reads, watches, writes, leases, gateway, maintenance, access, membership} {
		group()
	}
}
