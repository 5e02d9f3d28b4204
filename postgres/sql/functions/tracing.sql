-- Trace context: the header traceparent, directly followed by the header tracestate.

-- The caller's own context, or else that of the transaction.
create or replace function handover.trace(own text) returns text language sql stable as $$
    select coalesce(own, nullif(current_setting('handover_trace.context', true), ''))
$$;

-- The column `nodes` for a context: the MessagePack map {"t": trace}.
create or replace function handover.traced_nodes(trace text) returns bytea language sql stable as $$
    select decode('81a174da', 'hex') || int2send(octet_length(trace)::smallint) || convert_to(trace, 'UTF8')
$$;
