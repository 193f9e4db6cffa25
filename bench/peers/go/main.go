// Acquires and releases locks with one client: `go-peer CLIENT ADDRESS`. Each line on standard input has a number of cycles, and
// a key if all of them use the same one, or a command of load.go, hold.go or paced.go. The answer is `done`.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// A cycle acquires the lock of the key, works and releases it. Each of several workers has a connection with its own number.
type cycle func(connection int, key string, work func()) error

func withRedsync(address string) cycle {
	locks := redsync.New(goredis.NewPool(redis.NewClient(&redis.Options{Addr: address, PoolSize: 64})))
	return func(_ int, key string, work func()) error {
		mutex := locks.NewMutex(key)
		if err := mutex.Lock(); err != nil {
			return err
		}
		work()
		_, err := mutex.Unlock()
		return err
	}
}

func withConcurrency(endpoint string) cycle {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	if err != nil {
		log.Fatal(err)
	}
	return func(_ int, key string, work func()) error {
		mutex := concurrency.NewMutex(session, "/"+key)
		if err := mutex.Lock(context.Background()); err != nil {
			return err
		}
		work()
		return mutex.Unlock(context.Background())
	}
}

// withHTTP spreads the connections over the sidecars at these URLs.
func withHTTP(urls []string) cycle {
	client := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64}}
	send := func(method, url, body string, status int) ([]byte, error) {
		request, _ := http.NewRequest(method, url, strings.NewReader(body))
		if body != "" {
			request.Header.Set("Content-Type", "application/json")
		}
		response, err := client.Do(request)
		if err != nil {
			return nil, err
		}
		defer response.Body.Close()
		// Only a body that was read to its end leaves the connection open.
		answer, err := io.ReadAll(response.Body)
		if err == nil && response.StatusCode != status {
			err = fmt.Errorf("%s: %s", response.Status, answer)
		}
		return answer, err
	}
	return func(connection int, key string, work func()) error {
		url := urls[connection%len(urls)]
		answer, err := send(http.MethodPost, url+"/v1/locks/-/"+key, `{"wait":"30s"}`, http.StatusOK)
		if err != nil {
			return err
		}
		var grant struct{ LeaseID string }
		if err := json.Unmarshal(answer, &grant); err != nil {
			return err
		}
		work()
		_, err = send(http.MethodDelete, url+"/v1/leases/"+grant.LeaseID, "", http.StatusNoContent)
		return err
	}
}

func main() {
	var cycle cycle
	var paced *pacer
	switch os.Args[1] {
	case "pawl":
		cycle = withGoClient(os.Args[2])
	case "redsync":
		cycle = withRedsync(os.Args[2])
	case "concurrency":
		cycle = withConcurrency(os.Args[2])
	case "net/http":
		cycle = withHTTP(strings.Split(os.Args[2], ","))
	case "paced":
		paced = newPacer(os.Args[2], os.Args[3])
	default:
		log.Fatal("no such client: ", os.Args[1])
	}
	var held *holder
	lines := bufio.NewScanner(os.Stdin)
	for fresh := 0; lines.Scan(); {
		answer := "done"
		switch words := strings.Fields(lines.Text()); words[0] {
		case "load":
			answer = load(cycle, words)
		case "paced":
			answer = paced.run(words)
		case "hold":
			held = hold(cycle, words[1])
		case "free":
			held.free()
		default:
			for range number(words[0]) {
				key := fmt.Sprintf("go/%d/%d", os.Getpid(), fresh)
				if len(words) > 1 {
					key = words[1]
				}
				fresh++
				if err := cycle(0, key, func() {}); err != nil {
					log.Fatal(err)
				}
			}
		}
		fmt.Println(answer)
	}
}
