import dev.pawl.client.Lease;
import dev.pawl.client.LockOptions;
import dev.pawl.client.PawlClient;
import java.util.List;
import java.util.Optional;

/** Times single operations of Pawl's client. */
final class Features {
  private static final LockOptions DEFAULTS = LockOptions.defaults();

  private final PawlClient pawl;

  Features(String address) {
    pawl = PawlClient.builder().url("http://" + address).build();
  }

  /** Returns the µs of a call, and 0 if it was refused or skipped, or else 1. */
  String time(String operation, List<String> arguments) throws InterruptedException {
    long start = System.nanoTime();
    boolean hasSucceeded = perform(operation, arguments);
    return (System.nanoTime() - start) / 1000.0 + (hasSucceeded ? " 1" : " 0");
  }

  private boolean perform(String operation, List<String> arguments) throws InterruptedException {
    String key = arguments.getFirst();
    switch (operation) {
      case "lock" -> pawl.lock(arguments, DEFAULTS).close();
      case "shared" -> pawl.lock(key, DEFAULTS.withShared(true)).close();
      case "permit" ->
          pawl.lock(key, DEFAULTS.withPermits(Integer.parseInt(arguments.getLast()))).close();
      case "lead" -> pawl.lead(key, _ -> {});
      case "try" -> {
        Optional<Lease> lease = pawl.tryLock(key);
        lease.ifPresent(Lease::close);
        return lease.isPresent();
      }
      case "once" -> {
        return pawl.once(key, arguments.getLast(), _ -> {});
      }
      case "inspect" -> {
        return pawl.holder(key).isPresent();
      }
      default -> throw new IllegalArgumentException("no such operation: " + operation);
    }
    return true;
  }
}
