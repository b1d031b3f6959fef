package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"tombolo.example/tombolo"
)

func allow(ctx context.Context, rates *tombolo.Namespace, user string) (bool, error) {
	key := fmt.Sprintf("%s/%d", user, time.Now().Unix()/60)
	count, err := rates.Incr(ctx, key, 1, tombolo.TTL(2*time.Minute))
	return err == nil && count <= 3, err
}

func main() {
	ctx := context.Background()
	db, err := tombolo.Connect(tombolo.Config{Endpoints: []string{"localhost:7101"}})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	rates, err := db.EnsureNamespace(ctx, "rates", tombolo.RuleCounter)
	if err != nil {
		log.Fatal(err)
	}
	for range 4 {
		fmt.Println(allow(ctx, rates, "ada")) // true three times, then false
	}
}
