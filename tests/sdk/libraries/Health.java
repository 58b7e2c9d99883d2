import org.springframework.boot.actuate.data.redis.RedisHealthIndicator;
import org.springframework.boot.actuate.data.redis.RedisReactiveHealthIndicator;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;

/** Prints what Spring Boot's two Redis health indicators say about a port. */
class Health {
    public static void main(String[] args) {
        var factory = new LettuceConnectionFactory("127.0.0.1", Integer.parseInt(args[0]));
        factory.start();

        var blocking = new RedisHealthIndicator(factory).health();
        var reactive = new RedisReactiveHealthIndicator(factory).health().block();
        System.out.println(blocking + "\n" + reactive);
        System.out.println(blocking.getStatus() + " " + reactive.getStatus());
        factory.destroy();
    }
}
