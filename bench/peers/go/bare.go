package main

import (
	"encoding/json"
	"io"
	"log"
	"net/http"
	"strings"
)

// openBare makes plain calls with net/http, as an application without a client library would.
func openBare(address string) client {
	origin := "http://" + address
	pool := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: maxConnections}}

	return func(_ int, key string) func() {
		body := strings.NewReader(acquireBody)
		response := must(pool.Post(origin+"/v1/locks/-/"+key, "application/json", body))

		var grant struct {
			LeaseID string `json:"leaseId"`
		}
		check(json.Unmarshal(readBody(response, http.StatusOK), &grant))

		return func() {
			request := must(http.NewRequest(http.MethodDelete, origin+"/v1/leases/"+grant.LeaseID, nil))
			readBody(must(pool.Do(request)), http.StatusNoContent)
		}
	}
}

func readBody(response *http.Response, expectedStatus int) []byte {
	defer response.Body.Close()

	body := must(io.ReadAll(response.Body))
	if response.StatusCode != expectedStatus {
		log.Fatalf("the sidecar responded with %s: %s", response.Status, body)
	}
	return body
}
