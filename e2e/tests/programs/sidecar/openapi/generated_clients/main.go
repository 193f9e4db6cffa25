// Takes a lock with the generated client, from the sidecar in PAWL_URL.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"

	"example.com/generated/pawl"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	configuration := pawl.NewConfiguration()
	configuration.Servers = pawl.ServerConfigurations{{URL: os.Getenv("PAWL_URL")}}
	client := pawl.NewAPIClient(configuration)

	// Without an attempt, the client sends the body `null`.
	grant, _, err := client.LocksAPI.Acquire(ctx, "-", "account/42").Execute()
	check(err)

	attempt := pawl.NewAttempt()
	attempt.SetWait("10ms")
	_, refusal, _ := client.LocksAPI.Acquire(ctx, "-", "account/42").Attempt(*attempt).Execute()

	lease, _, err := client.LeasesAPI.Lease(ctx, grant.LeaseId).Execute()
	check(err)
	_, err = client.LeasesAPI.Release(ctx, grant.LeaseId).Execute()
	check(err)

	newer := `{"owner": "o", "mode": "shared", "fencingToken": 9007199254740991, "newField": 1}`
	var holder pawl.Holder
	check(json.Unmarshal([]byte(newer), &holder))

	fmt.Println(grant.Key, refusal.StatusCode, lease.State, holder.GetFencingToken())
}
