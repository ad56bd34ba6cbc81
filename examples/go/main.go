// Lists a cluster's instances, finds those that cache a prompt, and pins it there. See docs/reference/api.md#go.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "kvferry/v1"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: KVFERRY_ADMIN_KEY=KEY pin HOST:PORT PROMPT")
	}
	if err := run(os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func run(address, prompt string) error {
	// From grpc-go 1.63 on, prefer grpc.NewClient with insecure.NewCredentials().
	conn, err := grpc.Dial(address, grpc.WithInsecure())
	if err != nil {
		return err
	}
	defer conn.Close()
	admin := pb.NewAdminServiceClient(conn)

	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if key := os.Getenv("KVFERRY_ADMIN_KEY"); key != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+key)
	}

	listed, err := admin.ListInstances(ctx, &pb.ListInstancesRequest{})
	if err != nil {
		return err
	}
	for _, instance := range listed.Instances {
		fmt.Printf("%s is %s\n", instance.Name, instance.State)
	}

	found, err := admin.LocatePrefix(ctx, &pb.LocatePrefixRequest{Prefix: &pb.PrefixQuery{Text: prompt}})
	if err != nil {
		return err
	}
	// A call that covers several instances succeeds even if some of them fail.
	for _, failure := range found.Failures {
		log.Printf("not searched: %v", failure)
	}
	for _, match := range found.Matches {
		fmt.Printf("%s has %d of %d blocks\n", match.Instance, match.NumCachedBlocks, match.NumBlocks)
	}
	if found.Key == "" {
		return fmt.Errorf("no sidecar has cached this prompt")
	}

	pinned, err := admin.PinPrefix(ctx, &pb.PinPrefixRequest{Prefix: &pb.PrefixQuery{Key: found.Key}})
	if err != nil {
		return err
	}
	fmt.Println(pinned.Operation.Summary)
	return nil
}
