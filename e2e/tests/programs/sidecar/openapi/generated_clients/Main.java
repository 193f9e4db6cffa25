import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.LeasesApi;
import org.openapitools.client.api.LocksApi;
import org.openapitools.client.model.Attempt;
import org.openapitools.client.model.Grant;
import org.openapitools.client.model.Holder;
import org.openapitools.client.model.Lease;

/** Takes a lock with the generated client, from the sidecar in PAWL_URL. */
public class Main {
  public static void main(String[] arguments) throws Exception {
    ApiClient client = new ApiClient();
    client.updateBaseUri(System.getenv("PAWL_URL"));
    LocksApi locks = new LocksApi(client);
    LeasesApi leases = new LeasesApi(client);

    // Without an attempt, the client sends the body `null`.
    Grant grant = locks.acquire("-", "account/42", null, null);

    int refusal = 0;
    try {
      locks.acquire("-", "account/42", null, new Attempt().wait("10ms"));
    } catch (ApiException error) {
      refusal = error.getCode();
    }

    Lease lease = leases.lease(grant.getLeaseId());
    leases.release(grant.getLeaseId(), null, null, null, null, null);

    String newer =
        """
        {"owner": "o", "mode": "shared", "fencingToken": 9007199254740991, "newField": 1}
        """;
    Holder holder = client.getObjectMapper().readValue(newer, Holder.class);

    System.out.printf(
        "%s %d %s %d%n", grant.getKey(), refusal, lease.getState(), holder.getFencingToken());
  }
}
